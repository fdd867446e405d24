//! Carries out the [changes of networks](overlay_cluster::network::change) that take several phases.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | `state` | Managers | Turns a request into a command, and lists the nodes that are not ready |
//! | `driver` | The leader | Decides when the next phase starts |
//! | `tracker` | All nodes | Reports this node's progress |

mod driver;
mod state;
mod tracker;

pub(crate) use self::tracker::ChangeTracker;
pub use self::{
    driver::ChangeDriver,
    state::{ChangeRequest, ChangeRequestError, ChangeState, Obstacle, PendingNode, Proposal},
    tracker::{InstalledNetworks, LocalChanges},
};
