//! Decides whether this node is locked out: a manager's address responds, but TLS authentication
//! fails, and no other manager serves the node.

use std::collections::BTreeMap;

use overlay_cluster::{id::NodeId, identity::certificate::CertificateError};
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message};
use overlay_transport::{control::client::ClientError, tls::PeerError};
use rustls::AlertDescription;

const CLOCK_REMEDY: &str = "compare the clocks of this host and the managers, and set the wrong \
    one; a node renews an expired certificate automatically";
const JOIN_REMEDY: &str = "run `overlay node ls` on a current manager; if it does not list this \
    node, run `overlay leave --force` on this host; then run `overlay token show worker` on that \
    manager (the manager token if it lists this node as a manager), and run the printed `overlay \
    join` command on this host";

/// The result of the latest connection to one manager.
#[derive(Debug)]
enum Authentication {
    Succeeded,
    /// The connection failed for a reason other than a certificate.
    NotReached,
    Failed {
        observation: String,
        remedy: &'static str,
        /// False if another host may have taken the address of a lost manager.
        is_conclusive: bool,
    },
}

impl Authentication {
    fn from_error(error: &ClientError) -> Self {
        let failed = |observation, is_about_time| Self::Failed {
            observation,
            is_conclusive: is_about_time || matches!(error, ClientError::Alert { .. }),
            remedy: if is_about_time {
                CLOCK_REMEDY
            } else {
                JOIN_REMEDY
            },
        };
        match error {
            ClientError::Rejected(_) => Self::Succeeded,
            ClientError::Alert {
                address,
                alert:
                    alert @ (AlertDescription::CertificateExpired
                    | AlertDescription::CertificateUnknown
                    | AlertDescription::BadCertificate),
            } => failed(
                format!("the manager at {address} rejects this node's certificate ({alert:?})"),
                *alert == AlertDescription::CertificateExpired,
            ),
            ClientError::Handshake { address, error } => {
                let Some(error) = error
                    .get_ref()
                    .and_then(|it| it.downcast_ref::<PeerError>())
                else {
                    return Self::NotReached;
                };
                let reason = Message::from_display(error);
                let reason = reason.description();
                failed(
                    format!(
                        "this node rejects the certificate of the host at {address} ({reason})"
                    ),
                    matches!(
                        error,
                        PeerError::Certificate(
                            CertificateError::Expired { .. }
                                | CertificateError::NotYetValid { .. }
                                | CertificateError::RootExpired { .. }
                        )
                    ),
                )
            }
            _ => Self::NotReached,
        }
    }
}

/// The latest authentication with each remote manager.
#[derive(Debug, Default)]
pub(crate) struct LockoutDetector(BTreeMap<NodeId, Authentication>);

impl LockoutDetector {
    /// Records the result of a connection to `manager`. `error` is `None` after a response.
    pub fn record(&mut self, manager: NodeId, error: Option<&ClientError>) {
        let result = error.map_or(Authentication::Succeeded, Authentication::from_error);
        self.0.insert(manager, result);
    }

    /// Whether `manager` has rejected this node, or one of the two has a wrong clock.
    pub fn is_conclusive(&self, manager: &NodeId) -> bool {
        matches!(
            self.0.get(manager),
            Some(Authentication::Failed {
                is_conclusive: true,
                ..
            })
        )
    }

    /// Describes the lockout, if all `managers` have been tried, none has authenticated, and at
    /// least one has failed to authenticate.
    pub fn lockout(&self, managers: impl Iterator<Item = NodeId>) -> Option<Message> {
        let (mut observations, mut first_remedy) = (Vec::new(), None);
        for manager in managers {
            match self.0.get(&manager)? {
                Authentication::Succeeded => return None,
                Authentication::NotReached => {}
                Authentication::Failed {
                    observation,
                    remedy,
                    ..
                } => {
                    observations.push(observation.as_str());
                    first_remedy.get_or_insert(*remedy);
                }
            }
        }
        let (observations, remedy) = (observations.join("; "), first_remedy?);
        Some(Message::from_display(&format_args!(
            "this node is locked out, and receives no changes from the managers: \
             {observations}{LABELLED_REMEDY}{remedy}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use std::{io, net::SocketAddr};

    use overlay_cluster::testing::id;

    use super::*;

    fn address() -> SocketAddr {
        ([192, 0, 2, 1], 7790).into()
    }

    fn alert(alert: AlertDescription) -> ClientError {
        let address = address();
        ClientError::Alert { address, alert }
    }

    #[test]
    fn lockout_needs_a_rejection_and_a_failure_at_every_manager() {
        let mut detector = LockoutDetector::default();
        let lockout = |it: &LockoutDetector| it.lockout([id(1), id(2)].into_iter());
        let closed = ClientError::Closed { address: address() };
        let unknown = alert(AlertDescription::CertificateUnknown);
        detector.record(id(1), Some(&unknown));
        assert_eq!(lockout(&detector), None, "one manager is untried");
        detector.record(id(2), None);
        assert_eq!(lockout(&detector), None, "one manager responds");
        detector.record(id(2), Some(&closed));
        let message = lockout(&detector).expect("a lockout");
        assert!(message.description().contains("192.0.2.1:7790 rejects"));
        detector.record(id(1), Some(&closed));
        assert_eq!(lockout(&detector), None, "all managers are down");
    }

    #[test]
    fn lockout_remedy_depends_on_the_rejection() {
        let rejected = |error: CertificateError| ClientError::Handshake {
            address: address(),
            error: io::Error::other(PeerError::from(error)),
        };
        let (expected, actual) = (id(1), id(9));
        let now = overlay_primitives::time::Timestamp::from_secs(1);
        for (error, remedy, is_conclusive) in [
            (
                alert(AlertDescription::CertificateUnknown),
                JOIN_REMEDY,
                true,
            ),
            (
                alert(AlertDescription::CertificateExpired),
                CLOCK_REMEDY,
                true,
            ),
            (
                rejected(CertificateError::UnexpectedNode { expected, actual }),
                JOIN_REMEDY,
                false,
            ),
            (
                rejected(CertificateError::NotYetValid { begins: now, now }),
                CLOCK_REMEDY,
                true,
            ),
        ] {
            let mut detector = LockoutDetector::default();
            detector.record(id(1), Some(&error));
            let message = detector.lockout([id(1)].into_iter());
            assert_eq!(message.expect("a lockout").remedy(), remedy, "{error}");
            assert_eq!(detector.is_conclusive(&id(1)), is_conclusive, "{error}");
        }
    }
}
