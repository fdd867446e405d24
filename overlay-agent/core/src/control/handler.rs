//! Decides what a node answers, from a request, its sender and the state of the managers' log.
//! Nothing here waits: where the log must change first, the caller proposes the command and then
//! asks again with the new state.

use ed25519_dalek::VerifyingKey;

use super::{
    join::{JoinAdmissionError, JoinGrant, JoinParams, token_hash},
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    permission::check_permission,
    renew::{CertificateRenewalError, RenewedCertificate},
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
        epochs::EpochError,
        rotation::{Acknowledgement, RotationDigest},
    },
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::Command,
        error::LogCommandError,
        state::ClusterState,
        view::{ViewUpdate, ViewVersion},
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
pub struct ControlHandler<'a> {
    /// This node.
    pub local_node: NodeId,
    /// The id of the cluster and its trusted roots.
    pub trust: &'a TrustBundle,
    /// The state of the log; `None` on a node that is not a manager.
    pub log: Option<&'a ClusterState>,
    /// The time on this host's clock.
    pub now: Timestamp,
}

/// A certificate that may be issued once the log has the node, and not before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateGrant {
    pub key: VerifyingKey,
    pub role: Role,
}

/// A join that is permitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptedJoin {
    pub grant: CertificateGrant,
    /// The command to propose before the certificate is issued. It is `None` if the node is already
    /// such a member, because the answer to an earlier request was lost.
    pub command: Option<Command>,
}

/// What the caller must do about a member's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestDecision {
    Respond(MemberResponse),
    /// Propose the command. If another manager leads and the command was not `forwarded`, forward
    /// it to that manager.
    Propose {
        command: Box<Command>,
        forwarded: bool,
    },
    /// Issue the certificate and answer with it.
    IssueCertificate(CertificateGrant),
    /// Pass the acknowledgement to the rotation.
    Acknowledge(Acknowledgement),
    /// Pass the digest to the managers' schedule.
    ReportDigest(NodeId, RotationDigest),
    /// Pass the message to gossip and answer with its reply.
    Sync(NodeId, Vec<u8>),
    /// Return such an address to the managers, if this node can do without.
    ReleaseAddress(AddressReleaseRequest),
    /// Answer the question about this node.
    Overview(Vec<u8>),
    /// Wait until the log has a version newer than this one, which the caller has, and decide
    /// again. After the longest wait, answer as to a pull with this version.
    Wait(ViewVersion),
}

impl<'a> ControlHandler<'a> {
    /// Whether a node may join. The token is checked first, so that a node without a valid one
    /// learns nothing else.
    pub fn check_join(&self, join: &JoinParams) -> Result<AcceptedJoin, JoinAdmissionError> {
        let log = self.log.ok_or(JoinAdmissionError::NotManager)?;
        let requested_role = self.check_token(log, join)?;
        self.check_clock(join.clock)?;
        let request = CertificateRequest::parse(&join.request)
            .map_err(|error| JoinAdmissionError::InvalidCsr(error.to_string()))?;
        let key = MemberKey::new(request.key().to_bytes())
            .map_err(|error| JoinAdmissionError::InvalidCsr(error.to_string()))?;
        let grant = CertificateGrant {
            key: *request.key(),
            role: requested_role,
        };
        let applicant = JoinCandidate {
            key,
            name: join.name.clone(),
            contact: join.contact.clone(),
            labels: join.labels.clone(),
        };
        let command = match log.member_list().member(&request.node_id()) {
            Ok(member) => self.check_rejoin(log, member, &applicant, requested_role)?,
            Err(MemberListError::Unknown(_)) => true,
            Err(refusal) => return Err(member_list_error(refusal)),
        };
        log.member_list()
            .check_join(&applicant, requested_role)
            .map_err(member_list_error)?;
        let command = command.then(|| Command::Join {
            token: token_hash(&join.token, log.id()),
            applicant,
        });
        Ok(AcceptedJoin { grant, command })
    }

    /// The answer to a join that is in the log, with the certificate that was issued.
    pub fn join_response(
        &self,
        grant: &CertificateGrant,
        certificate: Vec<u8>,
    ) -> Result<JoinGrant, JoinAdmissionError> {
        let log = self.log.ok_or(JoinAdmissionError::NotManager)?;
        let node = NodeId::of(&grant.key);
        let member = log
            .member_list()
            .present_member(&node)
            .map_err(member_list_error)?;
        let ViewUpdate::Full(mut view) = log.view_update(&node, None).map_err(member_list_error)?
        else {
            unreachable!("who has nothing gets the whole view");
        };
        if !view.rows.is_empty() {
            // They do not travel with this answer, but with the whole view that the node pulls first.
            view.version.revision = 0;
        }
        Ok(JoinGrant {
            certificate,
            trust: log.trust().clone(),
            cluster: log.id(),
            index: member.index,
            role: grant.role,
            view: *view,
        })
    }

    /// Whether a member's certificate may be renewed. The new certificate has the role that the
    /// node has in the roster now.
    pub fn check_renewal(
        &self,
        caller: Caller,
        request: &[u8],
    ) -> Result<CertificateGrant, CertificateRenewalError> {
        let log = self.log.ok_or(CertificateRenewalError::NotManager)?;
        let member = log
            .member_list()
            .present_member(&caller.node)
            .map_err(CertificateRenewalError::MemberList)?;
        let request = CertificateRequest::parse(request)
            .map_err(|error| CertificateRenewalError::InvalidCsr(error.to_string()))?;
        if request.node_id() != caller.node {
            return Err(CertificateRenewalError::KeyMismatch {
                node: caller.node,
                other: request.node_id(),
            });
        }
        Ok(CertificateGrant {
            key: *request.key(),
            role: member.role,
        })
    }

    /// The answer to a renewal, with the certificate that was issued.
    pub fn renewal_response(
        &self,
        grant: &CertificateGrant,
        certificate: Vec<u8>,
    ) -> RenewedCertificate {
        RenewedCertificate {
            certificate,
            // The roots of the log include the one that has issued the certificate.
            trust: self.log.map_or(self.trust, ClusterState::trust).clone(),
            role: grant.role,
        }
    }

    /// Decides on a request of a member.
    pub fn handle_member_request(&self, caller: Caller, request: MemberRequest) -> RequestDecision {
        self.decide(caller, request).unwrap_or_else(|error| {
            RequestDecision::Respond(MemberResponse::Rejected(Box::new(error)))
        })
    }

    fn decide(
        &self,
        caller: Caller,
        request: MemberRequest,
    ) -> Result<RequestDecision, MemberRequestError> {
        // A node that is not a manager has no log here, so its caller has checked the roster
        // before.
        if let Some(log) = self.log {
            log.member_list()
                .present_member(&caller.node)
                .map_err(MemberRequestError::MemberList)?;
        }
        let log = self.log.ok_or(MemberRequestError::NotManager);
        match request {
            MemberRequest::PullView { have } => {
                let update = log?
                    .view_update(&caller.node, have)
                    .map_err(MemberRequestError::MemberList)?;
                Ok(RequestDecision::Respond(MemberResponse::View(update)))
            }
            MemberRequest::PullSecrets { epochs } => {
                let response = secrets_response(log?, &caller.node, &epochs)?;
                Ok(RequestDecision::Respond(MemberResponse::Secrets(response)))
            }
            MemberRequest::Renew { request } => self
                .check_renewal(caller, &request)
                .map(RequestDecision::IssueCertificate)
                .map_err(MemberRequestError::Renewal),
            MemberRequest::Acknowledge(message) => self.acknowledge(caller, message),
            MemberRequest::ReportDigest(digest) => {
                log?;
                Ok(RequestDecision::ReportDigest(caller.node, digest))
            }
            MemberRequest::Sync(bytes) => Ok(RequestDecision::Sync(caller.node, bytes)),
            MemberRequest::ReleaseAddress(request) => Ok(RequestDecision::ReleaseAddress(request)),
            MemberRequest::Overview(query) => Ok(RequestDecision::Overview(query)),
            MemberRequest::Propose { command, forwarded } => {
                let member = log?
                    .member_list()
                    .present_member(&caller.node)
                    .map_err(MemberRequestError::MemberList)?;
                let effective_role = member.role.min(caller.role);
                check_permission(caller.node, effective_role, &command).map_err(|denied| {
                    MemberRequestError::Proposal(CommandProposalError::Denied(denied))
                })?;
                Ok(RequestDecision::Propose { command, forwarded })
            }
            MemberRequest::WatchView { have } => {
                let log = log?;
                if log.version() == have {
                    return Ok(RequestDecision::Wait(have));
                }
                let update = log
                    .view_update(&caller.node, Some(have))
                    .map_err(MemberRequestError::MemberList)?;
                Ok(RequestDecision::Respond(MemberResponse::View(update)))
            }
        }
    }

    fn acknowledge(
        &self,
        caller: Caller,
        message: Acknowledgement,
    ) -> Result<RequestDecision, MemberRequestError> {
        let (cluster, from, to) = (message.cluster, message.from, message.to);
        if (cluster, from, to) != (self.trust.cluster(), caller.node, self.local_node) {
            return Err(MemberRequestError::Misdirected { cluster, from, to });
        }
        Ok(RequestDecision::Acknowledge(message))
    }

    fn check_token(
        &self,
        log: &ClusterState,
        join: &JoinParams,
    ) -> Result<Role, JoinAdmissionError> {
        let token = &join.token;
        if log.trust().get(token.root).is_none() {
            return Err(JoinAdmissionError::ForeignToken {
                cluster: log.id(),
                root: *token.root.as_bytes(),
            });
        }
        // The time of the log counts, because the log decides by it again.
        let actual_role = log
            .tokens()
            .role_of(log.id(), &token_hash(token, log.id()), log.now(self.now))
            .map_err(JoinAdmissionError::Token)?;
        if actual_role != token.role {
            return Err(JoinAdmissionError::TokenRoleMismatch {
                actual: actual_role,
                claimed: token.role,
            });
        }
        Ok(actual_role)
    }

    fn check_clock(&self, node: Timestamp) -> Result<(), JoinAdmissionError> {
        let manager = self.now;
        if node.abs_diff(manager) > CLOCK_TOLERANCE {
            return Err(JoinAdmissionError::ClockSkew { node, manager });
        }
        Ok(())
    }

    /// Whether a node of the roster may join again, and whether the log has to change for it. A
    /// join never changes the role of a member.
    fn check_rejoin(
        &self,
        log: &'a ClusterState,
        member: &ClusterMember,
        applicant: &JoinCandidate,
        requested_role: Role,
    ) -> Result<bool, JoinAdmissionError> {
        if member.role == requested_role {
            return Ok(!member.is_present() || member.contact != applicant.contact);
        }
        if member.is_present() {
            let error = log
                .member_list()
                .check_join(applicant, requested_role)
                .err();
            return Err(member_list_error(error.unwrap_or(
                MemberListError::OtherRole {
                    name: member.name.clone(),
                    role: member.role,
                    wanted: requested_role,
                },
            )));
        }
        Err(JoinAdmissionError::RejoinRoleMismatch {
            name: member.name.clone(),
            role: member.role,
            wanted: requested_role,
        })
    }
}

fn member_list_error(error: MemberListError) -> JoinAdmissionError {
    JoinAdmissionError::Log(LogCommandError::MemberList(error))
}

/// The secrets of those `epochs` that the log still has.
fn secrets_response(
    log: &ClusterState,
    node: &NodeId,
    epochs: &[EpochName],
) -> Result<SecretsResponse, MemberRequestError> {
    let mut secrets = Vec::with_capacity(epochs.len());
    let mut missing = None;
    for &name in epochs {
        match log.secrets(node, name) {
            Ok(stored) => secrets.push((name, stored.clone())),
            Err(LogCommandError::MemberList(error)) => {
                return Err(MemberRequestError::MemberList(error));
            }
            Err(_) => missing = Some(name),
        }
    }
    match missing {
        Some(requested) if secrets.is_empty() => {
            Err(MemberRequestError::Epoch(EpochError::Unknown {
                wanted: requested,
                current: log.epochs().current(),
            }))
        }
        _ => Ok(SecretsResponse(secrets)),
    }
}
