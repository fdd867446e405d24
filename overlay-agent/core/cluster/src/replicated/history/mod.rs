//! Detects that the managers' state was reverted, and keeps evicted nodes out afterwards.
//!
//! Managers that continue from an old copy of their state use revision numbers a second time, so a
//! version alone does not identify a state. A [`Position`] does.
//!
//! | Module | Purpose |
//! |---|---|
//! | `timeline` | The positions that the managers' state has passed, and whether that state is outdated |
//! | `evidence` | The statements that managers sign, and the rows that carry them in a view |
//! | `epochs` | The signed statement of the live epochs, which members relay |
//! | `omitted` | Sets aside the members that a relayed statement omits |
//! | `positions` | Retains the last position that each manager has signed for a node |
//! | `signer` | Adds the signed rows to a manager's view updates |
//! | `witness` | A node's checks of a view update |

mod epochs;
mod evidence;
mod omitted;
mod positions;
mod signer;
mod timeline;
mod witness;

#[cfg(test)]
mod tests;

pub(super) use self::timeline::RecentTimes;
pub use self::{
    epochs::{EpochStatement, EpochStatementError},
    evidence::{Evidence, Signed},
    signer::ViewSigner,
    timeline::{BranchId, Outdated, Position},
};
