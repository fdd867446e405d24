//! Decides what a node answers, from a request, its sender and the state of the managers' log.
//! Nothing here waits: where the log must change first, the caller proposes the command and then
//! asks again with the new state.

use ed25519_dalek::VerifyingKey;

use super::{
    join::{Join, JoinRefused, Joined, token_hash},
    member::{MemberRefused, MemberRequest, MemberResponse, ProposeRefused},
    permission::may_propose,
    renew::{RenewRefused, RenewedCertificate},
    secrets::SecretsResponse,
};
use crate::{
    cluster::{
        id::{EpochName, NodeId},
        identity::{
            Role,
            certificate::{CLOCK_TOLERANCE, CertificateIdentity},
            csr::CertificateRequest,
            trust::TrustBundle,
        },
        member::{ClusterMember, MemberKey},
        member_list::{JoinCandidate, MemberListError},
    },
    key::{
        epochs::EpochRefusal,
        rotation::{Acknowledgement, Digest},
    },
    network::blocks::AddressRequest,
    replicated::{
        command::Command,
        refusal::CommandRefusal,
        state::Cluster,
        view::{Update, Version},
    },
    time::Timestamp,
};

/// The sender of a request, as its certificate names it. It has the lower of the roles in its
/// certificate and in the roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    pub node: NodeId,
    /// The role in the certificate.
    pub role: Role,
}

impl From<&CertificateIdentity> for Caller {
    fn from(identity: &CertificateIdentity) -> Self {
        Self {
            node: identity.node,
            role: identity.role,
        }
    }
}

/// The state from which requests are decided at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Handler<'a> {
    /// This node.
    pub own: NodeId,
    /// The id of the cluster and its trusted roots.
    pub trust: &'a TrustBundle,
    /// The state of the log; `None` on a node that is not a manager.
    pub log: Option<&'a Cluster>,
    /// The time on this host's clock.
    pub now: Timestamp,
}

/// A certificate that may be issued once the log has the node, and not before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    pub key: VerifyingKey,
    pub role: Role,
}

/// A join that is permitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    pub issue: Issue,
    /// The command to propose before the certificate is issued. It is `None` if the node is already
    /// such a member, because the answer to an earlier request was lost.
    pub command: Option<Command>,
}

/// What the caller must do about a member's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Answer(MemberResponse),
    /// Propose the command. If another manager leads and the command was not `forwarded`, forward
    /// it to that manager.
    Propose {
        command: Box<Command>,
        forwarded: bool,
    },
    /// Issue the certificate and answer with it.
    Issue(Issue),
    /// Pass the acknowledgement to the rotation.
    Acknowledge(Acknowledgement),
    /// Pass the digest to the managers' schedule.
    Report(NodeId, Digest),
    /// Pass the message to gossip and answer with its reply.
    Sync(NodeId, Vec<u8>),
    /// Return such an address to the managers, if this node can do without.
    GiveUpAddress(AddressRequest),
    /// Answer the question about this node.
    Survey(Vec<u8>),
    /// Wait until the log has a version newer than this one, which the caller has, and decide
    /// again. After the longest wait, answer as to a pull with this version.
    Wait(Version),
}

impl<'a> Handler<'a> {
    /// Whether a node may join. The token is checked first, so that a node without a valid one
    /// learns nothing else.
    pub fn join(&self, join: &Join) -> Result<Accepted, JoinRefused> {
        let log = self.log.ok_or(JoinRefused::NotManager)?;
        let wanted = self.check_token(log, join)?;
        self.check_clock(join.clock)?;
        let request = CertificateRequest::parse(&join.request)
            .map_err(|error| JoinRefused::Request(error.to_string()))?;
        let key = MemberKey::new(request.key().to_bytes())
            .map_err(|error| JoinRefused::Request(error.to_string()))?;
        let issue = Issue {
            key: *request.key(),
            role: wanted,
        };
        let applicant = JoinCandidate {
            key,
            name: join.name.clone(),
            contact: join.contact.clone(),
            labels: join.labels.clone(),
        };
        let command = match log.roster().member(&request.node_id()) {
            Ok(member) => self.check_member(log, member, &applicant, wanted)?,
            Err(MemberListError::Unknown(_)) => true,
            Err(refusal) => return Err(refused(refusal)),
        };
        log.roster()
            .check_join(&applicant, wanted)
            .map_err(refused)?;
        let command = command.then(|| Command::Join {
            token: token_hash(&join.token, log.id()),
            applicant,
        });
        Ok(Accepted { issue, command })
    }

    /// The answer to a join that is in the log, with the certificate that was issued.
    pub fn joined(&self, issue: &Issue, certificate: Vec<u8>) -> Result<Joined, JoinRefused> {
        let log = self.log.ok_or(JoinRefused::NotManager)?;
        let node = NodeId::of(&issue.key);
        let member = log.roster().present_member(&node).map_err(refused)?;
        let Update::Whole(mut view) = log.update(&node, None).map_err(refused)? else {
            unreachable!("who has nothing gets the whole view");
        };
        if !view.rows.is_empty() {
            // They do not travel with this answer, but with the whole view that the node pulls first.
            view.version.revision = 0;
        }
        Ok(Joined {
            certificate,
            trust: log.trust().clone(),
            cluster: log.id(),
            index: member.index,
            role: issue.role,
            view: *view,
        })
    }

    /// Whether a member's certificate may be renewed. The new certificate has the role that the
    /// node has in the roster now.
    pub fn renew(&self, caller: Caller, request: &[u8]) -> Result<Issue, RenewRefused> {
        let log = self.log.ok_or(RenewRefused::NotManager)?;
        let member = log
            .roster()
            .present_member(&caller.node)
            .map_err(RenewRefused::Roster)?;
        let request = CertificateRequest::parse(request)
            .map_err(|error| RenewRefused::Request(error.to_string()))?;
        if request.node_id() != caller.node {
            return Err(RenewRefused::OtherKey {
                node: caller.node,
                other: request.node_id(),
            });
        }
        Ok(Issue {
            key: *request.key(),
            role: member.role,
        })
    }

    /// The answer to a renewal, with the certificate that was issued.
    pub fn renewed(&self, issue: &Issue, certificate: Vec<u8>) -> RenewedCertificate {
        RenewedCertificate {
            certificate,
            // The roots of the log include the one that has issued the certificate.
            trust: self.log.map_or(self.trust, Cluster::trust).clone(),
            role: issue.role,
        }
    }

    /// Decides on a request of a member.
    pub fn member(&self, caller: Caller, request: MemberRequest) -> Decision {
        self.decide(caller, request)
            .unwrap_or_else(|refused| Decision::Answer(MemberResponse::Refused(Box::new(refused))))
    }

    fn decide(&self, caller: Caller, request: MemberRequest) -> Result<Decision, MemberRefused> {
        // A node that is not a manager has no log here, so its caller has checked the roster
        // before.
        if let Some(log) = self.log {
            log.roster()
                .present_member(&caller.node)
                .map_err(MemberRefused::Roster)?;
        }
        let log = self.log.ok_or(MemberRefused::NotManager);
        match request {
            MemberRequest::PullView { have } => {
                let update = log?
                    .update(&caller.node, have)
                    .map_err(MemberRefused::Roster)?;
                Ok(Decision::Answer(MemberResponse::View(update)))
            }
            MemberRequest::PullSecrets { epochs } => {
                let handout = secrets_response(log?, &caller.node, &epochs)?;
                Ok(Decision::Answer(MemberResponse::Secrets(handout)))
            }
            MemberRequest::Renew { request } => self
                .renew(caller, &request)
                .map(Decision::Issue)
                .map_err(MemberRefused::Renewal),
            MemberRequest::Acknowledge(message) => self.acknowledge(caller, message),
            MemberRequest::Report(digest) => {
                log?;
                Ok(Decision::Report(caller.node, digest))
            }
            MemberRequest::Sync(bytes) => Ok(Decision::Sync(caller.node, bytes)),
            MemberRequest::GiveUpAddress(request) => Ok(Decision::GiveUpAddress(request)),
            MemberRequest::Survey(question) => Ok(Decision::Survey(question)),
            MemberRequest::Propose { command, forwarded } => {
                let member = log?
                    .roster()
                    .present_member(&caller.node)
                    .map_err(MemberRefused::Roster)?;
                let may_be = member.role.min(caller.role);
                may_propose(caller.node, may_be, &command)
                    .map_err(|denied| MemberRefused::Proposal(ProposeRefused::Denied(denied)))?;
                Ok(Decision::Propose { command, forwarded })
            }
            MemberRequest::WatchView { have } => {
                let log = log?;
                if log.version() == have {
                    return Ok(Decision::Wait(have));
                }
                let update = log
                    .update(&caller.node, Some(have))
                    .map_err(MemberRefused::Roster)?;
                Ok(Decision::Answer(MemberResponse::View(update)))
            }
        }
    }

    fn acknowledge(
        &self,
        caller: Caller,
        message: Acknowledgement,
    ) -> Result<Decision, MemberRefused> {
        let (cluster, from, to) = (message.cluster, message.from, message.to);
        if (cluster, from, to) != (self.trust.cluster(), caller.node, self.own) {
            return Err(MemberRefused::Misdirected { cluster, from, to });
        }
        Ok(Decision::Acknowledge(message))
    }

    fn check_token(&self, log: &Cluster, join: &Join) -> Result<Role, JoinRefused> {
        let token = &join.token;
        if log.trust().get(token.root).is_none() {
            return Err(JoinRefused::ForeignToken {
                cluster: log.id(),
                root: *token.root.as_bytes(),
            });
        }
        // The time of the log counts, because the log decides by it again.
        let opened = log
            .tokens()
            .role_of(log.id(), &token_hash(token, log.id()), log.now(self.now))
            .map_err(JoinRefused::Token)?;
        if opened != token.role {
            return Err(JoinRefused::TokenRole {
                actual: opened,
                claimed: token.role,
            });
        }
        Ok(opened)
    }

    fn check_clock(&self, node: Timestamp) -> Result<(), JoinRefused> {
        let manager = self.now;
        if node.abs_diff(manager) > CLOCK_TOLERANCE {
            return Err(JoinRefused::Clock { node, manager });
        }
        Ok(())
    }

    /// Whether a node of the roster may join again, and whether the log has to change for it. A
    /// join never changes the role of a member.
    fn check_member(
        &self,
        log: &'a Cluster,
        member: &ClusterMember,
        applicant: &JoinCandidate,
        wanted: Role,
    ) -> Result<bool, JoinRefused> {
        if member.role == wanted {
            return Ok(!member.is_present() || member.contact != applicant.contact);
        }
        if member.is_present() {
            let refusal = log.roster().check_join(applicant, wanted).err();
            return Err(refused(refusal.unwrap_or(MemberListError::OtherRole {
                name: member.name.clone(),
                role: member.role,
                wanted,
            })));
        }
        Err(JoinRefused::LeftAs {
            name: member.name.clone(),
            role: member.role,
            wanted,
        })
    }
}

fn refused(refusal: MemberListError) -> JoinRefused {
    JoinRefused::Log(CommandRefusal::Roster(refusal))
}

/// The secrets of those `epochs` that the log still has.
fn secrets_response(
    log: &Cluster,
    node: &NodeId,
    epochs: &[EpochName],
) -> Result<SecretsResponse, MemberRefused> {
    let mut secrets = Vec::with_capacity(epochs.len());
    let mut missing = None;
    for &name in epochs {
        match log.secrets(node, name) {
            Ok(kept) => secrets.push((name, kept.clone())),
            Err(CommandRefusal::Roster(refusal)) => return Err(MemberRefused::Roster(refusal)),
            Err(_) => missing = Some(name),
        }
    }
    match missing {
        Some(wanted) if secrets.is_empty() => Err(MemberRefused::Epoch(EpochRefusal::Unknown {
            wanted,
            current: log.epochs().current(),
        })),
        _ => Ok(SecretsResponse(secrets)),
    }
}
