//! Simulates the requests for epoch secrets that a host sends to members if it reaches no manager.

use overlay_cluster::replicated::shared_secrets::SharedSecrets;

use crate::Simulation;

impl Simulation {
    /// Runs one round of requests, which takes no time.
    pub(crate) fn fetch_secrets_from_members(&mut self, number: usize) {
        let Some(machine) = &self.hosts[number].machine else {
            return;
        };
        if machine.keys().missing_secrets().is_empty() {
            return;
        }
        let mut responses = Vec::new();
        for (node, _) in machine
            .reachability()
            .secret_sources(self.now.since_start().as_secs() as usize)
        {
            if let Some(member) = self.host_by_id(&node)
                && self.can_reach(number, member)
                && let Some(member) = &self.hosts[member].machine
            {
                let caller = &self.hosts[number].id;
                responses.push(member.share_secrets(caller));
            }
        }
        self.deliver_shared_secrets(number, &responses);
    }

    /// Passes the responses of one round to a host. Tests can also use this to inject responses.
    pub fn deliver_shared_secrets(&mut self, number: usize, responses: &[SharedSecrets]) {
        let Some(machine) = &mut self.hosts[number].machine else {
            return;
        };
        for shared in responses {
            machine.accept_shared_secrets(shared, self.now, &mut self.rng);
        }
        for shared in responses {
            let _refused = machine.adopt_shared_epochs(shared, self.now, &mut self.rng);
        }
        self.process_actions(number);
    }
}
