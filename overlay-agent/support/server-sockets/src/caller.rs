//! Identifies API clients by their Unix socket credentials and decides whether they may connect.

use std::{io, os::fd::AsRawFd as _};

use nix::unistd::Group;
use overlay_api::{ApiError, Code, GROUP};
use tokio::net::UnixStream;

/// The credentials of the process at the other end of a Unix socket, as reported by the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCredentials {
    pub uid: u32,
    pub gid: u32,
    /// The process's supplementary groups at the time it connected.
    pub groups: Vec<u32>,
    pub pid: Option<i32>,
}

impl PeerCredentials {
    pub fn from_stream(stream: &UnixStream) -> io::Result<Self> {
        let credentials = stream.peer_cred()?;
        Ok(Self {
            uid: credentials.uid(),
            gid: credentials.gid(),
            groups: peer_groups(stream)?,
            pid: credentials.pid(),
        })
    }
}

/// Reads the peer's supplementary groups with `SO_PEERGROUPS` (see unix(7)).
fn peer_groups(stream: &UnixStream) -> io::Result<Vec<u32>> {
    // A process can have up to `NGROUPS_MAX` groups. Start with a small buffer and grow it on
    // `ERANGE`.
    let mut groups = vec![0_u32; 64];
    loop {
        let mut bytes = libc::socklen_t::try_from(groups.len() * size_of::<u32>())
            .map_err(|_| io::Error::other("the caller belongs to too many groups"))?;
        // SAFETY: `groups` is a live buffer of `bytes` bytes, and the kernel writes at most that
        // many.
        let status = unsafe {
            libc::getsockopt(
                stream.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };
        let needed = usize::try_from(bytes).unwrap_or(0) / size_of::<u32>();
        if status == 0 {
            groups.truncate(needed);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        if error.raw_os_error() != Some(libc::ERANGE) || needed <= groups.len() {
            return Err(error);
        }
        groups.resize(needed, 0);
    }
}

/// Determines which local users may call the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessPolicy {
    /// The effective user ID of the agent process.
    pub owner: u32,
    /// The ID of the group whose members have access. If `None`, the group does not exist, and only
    /// root and `owner` have access.
    pub group: Option<u32>,
}

impl AccessPolicy {
    /// Allows root, the agent's own user, and the members of the group `name` if that group exists.
    pub fn with_group(name: &str) -> io::Result<Self> {
        let group = Group::from_name(name).map_err(io::Error::from)?;
        Ok(Self {
            owner: rustix::process::geteuid().as_raw(),
            group: group.map(|group| group.gid.as_raw()),
        })
    }

    pub fn check(&self, caller: &PeerCredentials) -> Result<(), ApiError> {
        let member = self
            .group
            .is_some_and(|group| caller.gid == group || caller.groups.contains(&group));
        if caller.uid == 0 || caller.uid == self.owner || member {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Forbidden,
            format!("user {} is not allowed to use the agent's API", caller.uid),
            format!("run the command as root or as a member of the group `{GROUP}`"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_owner_and_group_members_are_allowed() {
        let access = AccessPolicy {
            owner: 990,
            group: Some(77),
        };
        let caller = |uid, gid, groups: &[u32]| PeerCredentials {
            uid,
            gid,
            groups: groups.to_vec(),
            pid: None,
        };
        for allowed in [
            caller(0, 0, &[]),
            caller(990, 5, &[]),
            caller(1000, 77, &[]),
            caller(1000, 1000, &[4, 77]),
        ] {
            assert_eq!(access.check(&allowed), Ok(()), "{allowed:?}");
        }
        let outsider = caller(1000, 1000, &[4]);
        let error = access.check(&outsider).unwrap_err();
        assert_eq!(error.code, Code::Forbidden);
        assert!(error.remedy.contains("`overlay`"), "{error}");
        let no_group = AccessPolicy {
            group: None,
            ..access
        };
        assert!(no_group.check(&caller(1000, 77, &[77])).is_err());
    }

    #[tokio::test]
    async fn peer_credentials_match_the_calling_process() {
        let (near, _far) = UnixStream::pair().unwrap();
        let caller = PeerCredentials::from_stream(&near).unwrap();
        assert_eq!(caller.uid, rustix::process::geteuid().as_raw());
        assert_eq!(caller.pid, i32::try_from(std::process::id()).ok());
        let own: Vec<u32> = rustix::process::getgroups()
            .unwrap()
            .into_iter()
            .map(rustix::process::Gid::as_raw)
            .collect();
        assert_eq!(caller.groups, own);
    }
}
