//! Simulates the requests for epoch secrets that a host sends to members if it reaches no manager.

use overlay_cluster::{id::NodeId, replicated::shared_secrets::SharedSecrets};

use crate::Simulation;

impl Simulation {
    /// Runs one round of requests for the missing secrets.
    pub(crate) fn fetch_secrets_from_members(&mut self, number: usize) {
        let Some(machine) = &self.hosts[number].machine else {
            return;
        };
        if !machine.keys().missing_secrets().is_empty() {
            let round = self.now.since_start().as_secs() as usize;
            let sources = machine.reachability().secret_sources(round);
            self.query_members(number, sources.into_iter().map(|(node, _)| node));
        }
    }

    /// Asks the members that use a later epoch for that epoch.
    pub(crate) fn follow_later_epochs(&mut self, number: usize) {
        let Some(machine) = &self.hosts[number].machine else {
            return;
        };
        let ahead = machine.keys().members_ahead(machine.view());
        if !ahead.is_empty() {
            self.query_members(number, ahead.into_iter().map(|(node, _)| node));
        }
    }

    /// Sends the requests of one round, which takes no time.
    fn query_members(&mut self, number: usize, members: impl Iterator<Item = NodeId>) {
        let mut responses = Vec::new();
        for node in members {
            if let Some(member) = self.host_by_id(&node)
                && self.can_reach(number, member)
                && let Ok([host, member]) = self.hosts.get_disjoint_mut([number, member])
                && let (Some(machine), Some(member)) = (&mut host.machine, &member.machine)
            {
                let (sealed, rng) = (&host.disk.sealed_secrets, &mut self.rng);
                let shared = member.share_secrets(&host.id);
                machine.accept_shared_secrets(&shared, self.now, rng);
                for epoch in machine.keys().missing_secrets() {
                    if let Some(request) = sealed.request(epoch, &node)
                        && let Some(key) =
                            member.keys().unseal_key(member.view(), &host.id, &request)
                    {
                        machine.unseal_secrets(sealed, (epoch, &node), &key, self.now, rng);
                    }
                }
                responses.push((node, shared));
            }
        }
        self.deliver_shared_secrets(number, &responses);
    }

    /// Passes the responses of one round to a host. Tests can also use this to inject responses.
    pub fn deliver_shared_secrets(&mut self, number: usize, responses: &[(NodeId, SharedSecrets)]) {
        let Some(machine) = &mut self.hosts[number].machine else {
            return;
        };
        for (_, shared) in responses {
            machine.accept_shared_secrets(shared, self.now, &mut self.rng);
        }
        for (member, shared) in responses {
            let _refused = machine.adopt_shared_epochs(member, shared, self.now, &mut self.rng);
        }
        self.process_actions(number);
    }
}
