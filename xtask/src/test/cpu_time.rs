//! Measures the CPU time of process trees by sampling `/proc`, which needs neither root nor
//! cgroups. `getrusage` would miss daemons, running guests, and processes that are killed with their
//! PID namespace.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The fields of `/proc/PID/stat` that the accounting needs. Times are in clock ticks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Process {
    parent: u32,
    session: u32,
    /// The start time, which reveals a reused PID.
    started: u64,
    own_ticks: u64,
    /// The CPU time of the descendants that have exited and were waited for.
    reaped_ticks: u64,
}

impl Process {
    fn parse(stat: &str) -> Option<Self> {
        // The second field is the command name, which may contain spaces and parentheses.
        let fields = Vec::from_iter(stat.rsplit_once(')')?.1.split(' ').take(21));
        // The numbers are those of proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 2)?.parse::<u64>().ok();
        Some(Self {
            parent: field(4)?.try_into().ok()?,
            session: field(6)?.try_into().ok()?,
            started: field(22)?,
            own_ticks: field(14)? + field(15)?,
            reaped_ticks: field(16)? + field(17)?,
        })
    }
}

type Processes = BTreeMap<u32, Process>;

/// The CPU time of some processes and their descendants.
#[derive(Debug, Default)]
struct Account {
    /// Processes that become members with the next sample.
    roots: Vec<u32>,
    /// The live members, with the times that have been charged for them.
    members: Processes,
    ticks: u64,
    /// The ticks since the last call of [`CpuMeter::take_recent_ticks`].
    recent_ticks: u64,
}

impl Account {
    fn update(&mut self, now: &Processes) {
        self.remove_exited(now);
        self.add_descendants(now);
        for (pid, charged) in &mut self.members {
            let current = Process {
                reaped_ticks: now[pid].reaped_ticks.max(charged.reaped_ticks),
                ..now[pid]
            };
            let ticks = current.own_ticks.saturating_sub(charged.own_ticks)
                + (current.reaped_ticks - charged.reaped_ticks);
            self.ticks += ticks;
            self.recent_ticks += ticks;
            *charged = current;
        }
    }

    /// The kernel adds an exited process's time to the ancestor that waits for it. Marks that time
    /// as charged, so that it does not count twice.
    fn remove_exited(&mut self, now: &Processes) {
        let has_exited =
            |pid: &u32, old: &mut Process| now.get(pid).is_none_or(|it| it.started != old.started);
        let exited: Processes = self.members.extract_if(.., has_exited).collect();
        for process in exited.values() {
            let lineage = std::iter::successors(Some(process), |it| exited.get(&it.parent));
            let oldest = lineage.take(exited.len()).last().unwrap_or(process);
            if let Some(ancestor) = self.members.get_mut(&oldest.parent) {
                ancestor.reaped_ticks += process.own_ticks + process.reaped_ticks;
            }
        }
    }

    /// A daemon such as a containerd shim loses its parent, but stays in a member's session.
    fn add_descendants(&mut self, now: &Processes) {
        let roots = self.roots.drain(..).filter(|pid| now.contains_key(pid));
        self.members
            .extend(roots.map(|pid| (pid, Process::default())));
        let mut known = 0;
        while known < self.members.len() {
            known = self.members.len();
            for (pid, process) in now {
                if self.members.contains_key(&process.parent)
                    || self.members.contains_key(&process.session)
                {
                    self.members.entry(*pid).or_default();
                }
            }
        }
    }
}

/// One CPU time account for each worker.
#[derive(Debug, Default)]
pub struct CpuMeter(Mutex<BTreeMap<usize, Account>>);

impl CpuMeter {
    /// Charges the processes `roots` and their descendants to `worker`, in place of its previous
    /// processes.
    pub fn watch(&self, worker: usize, roots: Vec<u32>) {
        let account = Account {
            roots,
            ..Account::default()
        };
        self.lock().insert(worker, account);
    }

    /// Updates all accounts. If no member waits for a process, its time after the last sample is
    /// lost.
    pub fn sample(&self) {
        let mut accounts = self.lock();
        let now = read_processes();
        accounts.values_mut().for_each(|it| it.update(&now));
    }

    /// Returns the PIDs that the last sample charged to `worker`.
    pub fn processes(&self, worker: usize) -> Vec<u32> {
        self.lock()
            .entry(worker)
            .or_default()
            .members
            .keys()
            .copied()
            .collect()
    }

    /// Returns the time that samples have charged to `worker` since the last call.
    pub fn take(&self, worker: usize) -> Duration {
        from_ticks(std::mem::take(
            &mut self.lock().entry(worker).or_default().ticks,
        ))
    }

    /// Like [`Self::take`], but in clock ticks and with a separate counter.
    pub fn take_recent_ticks(&self, worker: usize) -> u64 {
        std::mem::take(&mut self.lock().entry(worker).or_default().recent_ticks)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, Account>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts the clock ticks in which `/proc` reports CPU time.
fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second())
}

fn read_processes() -> Processes {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let read = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let mut stat = [0; 512];
        let length = File::open(entry.path().join("stat"))
            .ok()?
            .read(&mut stat)
            .ok()?;
        let process = Process::parse(&String::from_utf8_lossy(&stat[..length]))?;
        // Kernel threads are children of PID 2 and have no session.
        ((process.parent, process.session) != (2, 0)).then_some((pid, process))
    };
    entries.filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A PID with its parent, session, own ticks and reaped ticks.
    type Row = (u32, u32, u32, u64, u64);

    /// Returns the ticks that the samples charge to the tree of process 10.
    fn charged(samples: &[&[Row]]) -> u64 {
        let mut account = Account {
            roots: vec![10],
            ..Account::default()
        };
        let process = |&(pid, parent, session, own_ticks, reaped_ticks): &Row| {
            (
                pid,
                Process {
                    parent,
                    session,
                    started: 1,
                    own_ticks,
                    reaped_ticks,
                },
            )
        };
        for sample in samples {
            account.update(&sample.iter().map(process).collect());
        }
        account.ticks
    }

    #[test]
    fn exited_descendants_count_once_whether_or_not_they_are_reaped() {
        let tree = [(10, 1, 10, 1, 0), (11, 10, 11, 20, 0), (5, 11, 5, 300, 0)];
        let (unreaped, reaped) = ([(10, 1, 10, 1, 0)], [(10, 1, 10, 1, 325)]);
        assert_eq!(charged(&[&tree, &unreaped]), 321);
        assert_eq!(charged(&[&tree, &reaped]), 326);
        assert_eq!(charged(&[&tree, &unreaped, &reaped]), 326);
    }

    #[test]
    fn daemons_count_and_unrelated_processes_do_not() {
        let all = [(10, 1, 10, 1, 0), (11, 1, 10, 20, 0), (12, 1, 12, 300, 0)];
        assert_eq!(charged(&[&all, &all]), 21);
    }

    #[test]
    fn stat_line_with_parentheses_in_the_name_is_parsed() {
        let stat = "9 (a) b) S 4 5 6 0 -1 0 0 0 0 0 14 15 16 17 20 0 1 0 22 23";
        let expected = Process {
            parent: 4,
            session: 6,
            started: 22,
            own_ticks: 29,
            reaped_ticks: 33,
        };
        assert_eq!(Process::parse(stat), Some(expected));
    }
}
