//! Follows whether any nftables chain has a rule that [copies packets](crate::packet_copies).
//!
//! Notifications announce new rules, so the whole ruleset is read only at the start, after lost
//! notifications, and after a known rule has gone. Even then it is read only if the kernel has the
//! code for such rules, which most hosts never load.

use std::{future::pending, io, path::Path, sync::LazyLock, time::Duration};

use overlay_nftables::{Notification, Query, RuleKind, Subject, TableId};
use overlay_primitives::text::visible;
use overlay_syscalls::work_timer::WorkTimer;
use tokio::time::{Instant, sleep_until};

use crate::{
    nftables::{NftablesError, NftablesSocket},
    packet_copies::CopySource,
};

/// The kernel modules that implement copying rules, each with a function that identifies the module.
const MODULES: [(&str, &str); 5] = [
    ("nf_dup_ipv4", "nf_dup_ipv4"),
    ("nf_dup_ipv6", "nf_dup_ipv6"),
    ("nf_dup_netdev", "nf_dup_netdev_egress"),
    ("nft_queue", "nft_queue_eval"),
    ("xt_NFQUEUE", "nfqueue_tg"),
];
/// Maximum number of consecutive attempts at a scan that other transactions interrupt.
const MAX_ATTEMPTS: usize = 3;
/// The pause after a scan, as a multiple of the scan's CPU time.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

#[derive(Debug, Default, PartialEq, Eq)]
enum Knowledge {
    #[default]
    Unknown,
    NoRule,
    /// This chain has such a rule. Other chains may have more.
    RuleIn(TableId, String),
}

#[derive(Debug, Default)]
pub(super) struct CopyingChains {
    known: Knowledge,
    /// The earliest time of the next scan, or `None` before the first call of [`Self::find`].
    next_scan: Option<Instant>,
}

impl CopyingChains {
    /// Returns whether the change can affect the result of [`Self::find`].
    pub(super) fn on_change(&mut self, change: &Notification<'_>) -> bool {
        let is_relevant = match (&self.known, &change.subject) {
            (Knowledge::RuleIn(table, chain), subject) => {
                (table.family == change.family && table.name == change.table)
                    && (*subject == Subject::Table || *subject == Subject::Chain(chain.into()))
            }
            (_, Subject::Chain(chain)) if change.adds_copying_rule => {
                let table = TableId::new(change.family, &change.table);
                self.known = Knowledge::RuleIn(table, chain.to_string());
                true
            }
            _ => false,
        };
        is_relevant && self.next_scan.is_some()
    }

    pub(super) fn on_notifications_lost(&mut self) {
        if self.known == Knowledge::NoRule {
            self.known = Knowledge::Unknown;
        }
    }

    /// Waits until a postponed or failed scan is due. Cancel-safe.
    pub(super) fn scan_due(&self) -> impl Future<Output = ()> + use<> {
        let due = self.next_scan.filter(|_| self.known == Knowledge::Unknown);
        async move {
            match due {
                Some(due) => sleep_until(due).await,
                None => pending().await,
            }
        }
    }

    /// The caller must have applied all queued notifications.
    pub(super) fn find(&mut self, socket: &NftablesSocket) -> Option<CopySource> {
        let next_scan = *self.next_scan.get_or_insert_with(Instant::now);
        // A rule can disappear without a notification, for example with its device. Its chain may
        // also have been renamed, so only a scan proves that no rule is left.
        if let Knowledge::RuleIn(table, chain) = &self.known {
            let rules = search(socket, &Query::rule_kinds(table, chain));
            if !matches!(rules, Ok(Knowledge::RuleIn(..))) {
                self.known = Knowledge::Unknown;
            }
        }
        if self.known == Knowledge::Unknown {
            if !may_have_modules() {
                self.known = Knowledge::NoRule;
            } else if next_scan <= Instant::now() {
                self.scan(socket);
            }
        }
        match &self.known {
            Knowledge::Unknown => Some(CopySource::Unreadable("nftables rules")),
            Knowledge::NoRule => None,
            Knowledge::RuleIn(table, chain) => {
                let chain = visible::escape_line(chain);
                Some(CopySource::Rule(format!("chain {chain} of table {table}")))
            }
        }
    }

    fn scan(&mut self, socket: &NftablesSocket) {
        let timer = WorkTimer::start();
        let mut attempts = (0..MAX_ATTEMPTS).map(|_| search(socket, &Query::all_rule_kinds()));
        let result = attempts.find(|it| !matches!(it, Err(NftablesError::Interrupted)));
        let mut pause = timer.pause(PAUSE_FACTOR);
        match result.unwrap_or(Err(NftablesError::Interrupted)) {
            Ok(known) => self.known = known,
            Err(error) => {
                tracing::debug!(%error, "failed to search the nftables rules for copying rules");
                pause = pause.max(MIN_PAUSE_AFTER_FAILURE);
            }
        }
        self.next_scan = Some(Instant::now() + pause);
    }
}

/// Fails if it finds no rule in a dump that may have skipped some.
fn search(socket: &NftablesSocket, query: &Query<RuleKind>) -> Result<Knowledge, NftablesError> {
    let mut known = Knowledge::NoRule;
    let is_complete = socket.visit(query, |rule| {
        if let RuleKind::Copying { table, chain } = rule {
            known = Knowledge::RuleIn(table, chain);
        }
    })?;
    match is_complete || known != Knowledge::NoRule {
        true => Ok(known),
        false => Err(NftablesError::Interrupted),
    }
}

/// Returns `false` only if none of [`MODULES`] is loaded or built in.
fn may_have_modules() -> bool {
    // Only the symbols reveal a built-in module, because the agent's unit hides /lib/modules.
    static HAD_SYMBOLS: LazyLock<bool> = LazyLock::new(|| has_symbols().unwrap_or(true));
    let loaded = Path::new("/sys/module");
    *HAD_SYMBOLS || !loaded.exists() || MODULES.iter().any(|it| loaded.join(it.0).exists())
}

fn has_symbols() -> io::Result<bool> {
    // The compiler may have added a suffix to a name.
    overlay_syscalls::symbols::any_symbol(|name| {
        name.starts_with("nf") && MODULES.iter().any(|it| name.starts_with(it.1))
    })
}

#[cfg(test)]
mod tests {
    use overlay_nftables::Family;

    use super::*;

    fn change(chain: &str, adds_copying_rule: bool) -> Notification<'_> {
        Notification {
            family: Family::IPV4,
            table: "nat".into(),
            subject: Subject::Chain(chain.into()),
            adds_copying_rule,
        }
    }

    fn without_rule() -> CopyingChains {
        CopyingChains {
            known: Knowledge::NoRule,
            next_scan: Some(Instant::now()),
        }
    }

    #[test]
    fn changes_to_other_chains_cause_no_work() {
        let mut chains = without_rule();
        assert!(!chains.on_change(&change("KUBE-SERVICES", false)));
        assert!(chains.on_change(&change("ids", true)));
        assert!(!chains.on_change(&change("KUBE-SERVICES", false)));
        assert!(chains.on_change(&change("ids", false)));
    }

    #[test]
    fn lost_notifications_may_have_announced_a_rule() {
        let mut chains = without_rule();
        chains.on_notifications_lost();
        assert_eq!(chains.known, Knowledge::Unknown);
    }
}
