//! The calls of the API. Each is written here and nowhere else: the server's route, the client's method, the table in
//! `docs/reference/api.md` and the tests of who is refused are made of this list. What a call does is a method of the
//! same name of [`Agent`](crate::daemon::agent::Agent).
//!
//! ```text
//! /// What it does.
//! WHO METHOD "PATH": KIND name([PARTS OF THE PATH] ?QUERY BODY) -> ANSWER, CODES;
//! ```
//!
//! - `WHO`: which hosts take the call, see [`Taker`]. Root, the agent's user and the group `overlay` may make each.
//! - `KIND`: `sync` if the agent answers by itself, `async` if it waits for others, `stream` if there are many answers.
//! - `CODES`: of errors, beside those that every call may have ([`EVERYWHERE`]) and those of [`Taker`].

use super::Code;

macro_rules! each_call {
    ($with:ident) => {
        $with! {
            /// Release and process of the agent
            Host GET "/v1/version": sync version() -> Version;
            /// The state of the host, its node and the cluster, with problems and remedies
            Host GET "/v1/status": async status() -> Status;
            /// The nodes that share a network with this one
            Node GET "/v1/peers": sync peers() -> Vec<Peer>;
            /// What happened, one event a line; with `follow` also what will
            Node GET "/v1/events": stream events(?query: EventQuery) -> EventStream;
            /// What each host says of itself, and which do not answer; within 2 s
            Node GET "/v1/overview": async overview(?query: OverviewQuery) -> Overview;
            /// The connections of all hosts, which count them from the first call until 5 s after the last
            Node POST "/v1/flows": async flows(filters: FlowFilters) -> Flows;

            /// Make a cluster with this host as its first manager
            Host POST "/v1/cluster/init": async init(request: InitRequest) -> Initialised, Conflict;
            /// Make this host a node of a cluster
            Host POST "/v1/cluster/join": async join(request: JoinRequest) -> Membership, Conflict Forbidden NoQuorum;
            /// End the membership of this host
            Host POST "/v1/cluster/leave": async leave(request: LeaveRequest) -> Empty, NotMember Conflict Unavailable;
            /// Open the managers' state after a start of the agent
            Node POST "/v1/cluster/unlock": async unlock(request: UnlockRequest) -> Empty, NotManager Conflict Forbidden;
            /// Whether managers are locked when they start
            Node GET "/v1/cluster/unlock-key": sync unlock_key() -> UnlockKey, NotManager;
            /// Make another unlock key
            Manager POST "/v1/cluster/unlock-key/rotate": sync rotate_unlock_key() -> UnlockKey, Conflict;
            /// Lock this manager when it starts, or no longer
            Manager PUT "/v1/cluster/autolock": sync set_autolock(request: AutolockRequest) -> UnlockKey;
            /// The token with which hosts join as `worker` or `manager`
            Manager GET "/v1/cluster/tokens/{role}": sync token([role: Role]) -> JoinToken;
            /// Make another token; the old one is void
            Manager POST "/v1/cluster/tokens/{role}/rotate": async rotate_token([role: Role] request: RotateToken) -> JoinToken, Conflict;
            /// Begin to replace the root of all certificates
            Manager POST "/v1/cluster/ca/rotate": async rotate_ca() -> CaRotation, Conflict;
            /// Let the managers decide again after the cluster was switched off for over a week
            Manager POST "/v1/cluster/confirm-time": async confirm_time() -> ConfirmedTime, Conflict;
            /// What the managers know, sealed under a key that is told once
            Manager POST "/v1/cluster/backup": sync backup() -> Backup;
            /// Make this host the only manager of the cluster in a backup
            Host POST "/v1/cluster/restore": async restore(request: RestoreRequest) -> Restored, NotMember Conflict;

            /// All networks
            Node GET "/v1/networks": sync networks() -> Vec<Network>;
            /// Make a network
            Manager POST "/v1/networks": async create_network(request: NetworkCreate) -> Network, Conflict;
            /// One network, by name or VNI
            Node GET "/v1/networks/{network}": sync network([network: String]) -> NetworkDetail, NotFound;
            /// Change a network
            Manager PATCH "/v1/networks/{network}": async update_network([network: String] update: NetworkUpdate) -> NetworkDetail, NotFound Conflict;
            /// Remove a network without endpoints
            Manager DELETE "/v1/networks/{network}": async remove_network([network: String]) -> Empty, NotFound Conflict;
            /// Remove all networks without endpoints
            Manager POST "/v1/prune/networks": async prune_networks(request: PruneRequest) -> Pruned, Conflict;

            /// Endpoints of this node, or of `all`
            Node GET "/v1/endpoints": sync endpoints(?query: EndpointQuery) -> Vec<Endpoint>, NotFound;
            /// Attach a container; the answer comes when it can send, or says in `problem` why it cannot
            Node POST "/v1/endpoints": async attach(request: EndpointAttach) -> Endpoint, NotFound Forbidden Conflict NoQuorum;
            /// One endpoint of this node
            Node GET "/v1/endpoints/{network}/{name}": sync endpoint([network: String, name: String]) -> Endpoint, NotFound;
            /// Detach a container
            Node DELETE "/v1/endpoints/{network}/{name}": async detach([network: String, name: String]) -> Empty, NotFound Conflict;

            /// Keep a gateway on this host, also without endpoints and after a reboot, until it is detached
            Node PUT "/v1/gateways/{network}": async attach_host([network: String]) -> Endpoint, NotFound Conflict NoQuorum;
            /// A call of a container runtime, which the plugin `ovl` passes on
            Host POST "/v1/cni": async cni(call: PluginCall) -> PluginAnswer, NotMember Unavailable NotFound Conflict NoQuorum Unsupported;
            /// The addresses that this node keeps for who names them
            Node GET "/v1/addresses": sync reservations() -> Vec<Reservation>;
            /// Keep an address on this node, across containers and reboots
            Node POST "/v1/addresses": async reserve(request: ReserveRequest) -> Reservation, NotFound Conflict NoQuorum;
            /// Keep an address no longer; an endpoint that has it goes on to have it
            Node DELETE "/v1/addresses/{network}/{address}": async end_reservation([network: String, address: String]) -> Empty, NotFound;

            /// All services, with their backends and the connections of this node's clients
            Node GET "/v1/services": sync services() -> Vec<Service>;
            /// Make a service
            Manager POST "/v1/services": async create_service(request: ServiceCreate) -> Service, NotFound Conflict;
            /// One service
            Node GET "/v1/services/{network}/{name}": sync service([network: String, name: String]) -> Service, NotFound;
            /// Change a service
            Manager PATCH "/v1/services/{network}/{name}": async update_service([network: String, name: String] update: ServiceUpdate) -> Service, NotFound Conflict;
            /// Remove a service
            Manager DELETE "/v1/services/{network}/{name}": async remove_service([network: String, name: String]) -> Empty, NotFound Conflict;

            /// All nodes
            Node GET "/v1/nodes": sync nodes() -> Vec<Node>;
            /// One node, by name, id, the beginning of an id, or `self`
            Node GET "/v1/nodes/{node}": sync node([node: String]) -> Node, NotFound;
            /// Probe the data path to a node at once
            Node POST "/v1/nodes/{node}/ping": async ping([node: String]) -> Ping, NotFound Conflict;
            /// Change name, role, availability or labels of a node
            Manager PATCH "/v1/nodes/{node}": async update_node([node: String] update: NodeUpdate) -> Node, NotFound Conflict;
            /// Remove a node that left or is down, or with `force` evict it
            Manager DELETE "/v1/nodes/{node}": async remove_node([node: String] ?query: RemoveQuery) -> Removed, NotFound Conflict;

            /// Epoch, rotation, who lags, and the SAs of each peer
            Node GET "/v1/keys": sync keys() -> KeysStatus;
            /// Begin to change all keys; the answer comes before the end
            Manager POST "/v1/keys/rotate": async rotate_keys() -> RotationBegun, Conflict;
            /// Change how often and how patiently keys are changed
            Manager PUT "/v1/keys/policy": async set_key_policy(request: PolicyRequest) -> Policy, Conflict;
        }
    };
}
pub(crate) use each_call;

/// Which hosts take a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taker {
    /// All that have an agent.
    Host,
    /// Nodes of a cluster.
    Node,
    /// Managers that are not locked.
    Manager,
}

impl Taker {
    /// Errors of hosts that do not take a call, and of those that ask managers for it.
    pub const fn codes(self) -> &'static [Code] {
        match self {
            Self::Host => &[],
            Self::Node => &[Code::NotMember, Code::Unavailable],
            Self::Manager => &[
                Code::NotMember,
                Code::Unavailable,
                Code::NotManager,
                Code::Locked,
                Code::NoQuorum,
            ],
        }
    }
}

/// Errors that every call may have.
pub const EVERYWHERE: &[Code] = &[
    Code::BadRequest,
    Code::Forbidden,
    Code::RequestTimeout,
    Code::TooLarge,
    Code::Busy,
    Code::Internal,
    Code::Timeout,
];

/// What the list says of a call.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub name: &'static str,
    pub taker: Taker,
    pub method: &'static str,
    /// With its variable parts in braces.
    pub path: &'static str,
    /// Types as Rust names them, or none.
    pub query: &'static str,
    pub body: &'static str,
    pub answer: &'static str,
    /// Errors of its own.
    pub codes: &'static [Code],
    pub about: &'static str,
}

impl Call {
    /// Whether it may have this error.
    pub fn may_fail_with(&self, code: Code) -> bool {
        [EVERYWHERE, self.taker.codes(), self.codes]
            .iter()
            .any(|codes| codes.contains(&code))
    }
}

macro_rules! list {
    ($(
        #[doc = $about:literal]
        $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
            $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
        ) -> $answer:ty $(, $($code:ident)+)?;
    )*) => {
        /// All calls.
        pub const CALLS: &[Call] = &[$(Call {
            name: stringify!($name),
            taker: Taker::$taker,
            method: stringify!($method),
            path: $path,
            query: concat!($(stringify!($asked))?),
            body: concat!($(stringify!($sent))?),
            answer: stringify!($answer),
            codes: &[$($(Code::$code),+)?],
            about: $about,
        }),*];
    };
}
each_call!(list);

#[cfg(test)]
mod tests {
    use std::{fmt::Write as _, fs, path::PathBuf};

    use super::*;

    const HEADING: &str = "## Calls\n";

    fn page() -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/api.md")
    }

    fn codes(codes: &[Code]) -> String {
        let names = codes.iter().map(|code| {
            let name = serde_json::to_string(code).expect("a name");
            format!("`{}`", name.trim_matches('"'))
        });
        names.collect::<Vec<_>>().join(", ")
    }

    fn reference() -> String {
        let mut text = format!(
            "{HEADING}\nEach may be refused with {}.\n",
            codes(EVERYWHERE)
        );
        let takers = [
            (Taker::Host, "Every agent takes these"),
            (Taker::Node, "Agents of nodes take these"),
            (Taker::Manager, "Managers take these"),
        ];
        for (taker, title) in takers {
            let _ = write!(text, "\n### {title}\n\n");
            if !taker.codes().is_empty() {
                let _ = write!(text, "Others answer {}.\n\n", codes(taker.codes()));
            }
            text += "| request | does | query or body | answer | also refused with |\n|---|---|---|---|---|\n";
            for call in CALLS.iter().filter(|call| call.taker == taker) {
                let type_name = |name: &str| match name.replace(' ', "").as_str() {
                    "" => String::new(),
                    "Empty" => "`{}`".into(),
                    "EventStream" => "lines of `Event`".into(),
                    name => match name.strip_prefix("Vec<") {
                        Some(one) => format!("list of `{}`", one.trim_end_matches('>')),
                        None => format!("`{name}`"),
                    },
                };
                let Call {
                    method,
                    path,
                    about,
                    ..
                } = call;
                let _ = writeln!(
                    text,
                    "| `{method} {path}` | {} | {}{} | {} | {} |",
                    about.trim(),
                    type_name(call.query),
                    type_name(call.body),
                    type_name(call.answer),
                    codes(call.codes),
                );
            }
        }
        text
    }

    #[test]
    fn the_reference_in_the_documentation_is_of_this_list() {
        let page = fs::read_to_string(page()).expect("the page");
        let at = page.find(HEADING).expect("the list");
        assert!(
            page[at..] == reference(),
            "docs/reference/api.md has other calls: `cargo test -p overlay-agent --lib -- --ignored write_reference` writes it"
        );
    }

    #[test]
    #[ignore = "writes docs/reference/api.md, after a change of the list"]
    fn write_reference() {
        let mut text = fs::read_to_string(page()).expect("the page");
        text.truncate(text.find(HEADING).unwrap_or(text.len()));
        fs::write(page(), text + &reference()).expect("writes");
    }

    #[test]
    fn no_two_calls_are_the_same() {
        for (number, call) in CALLS.iter().enumerate() {
            for other in &CALLS[..number] {
                assert_ne!((call.method, call.path), (other.method, other.path));
            }
        }
    }
}
