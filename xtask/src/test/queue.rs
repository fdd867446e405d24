//! The task queue that the test workers share. It also lets one worker run while all others are
//! paused.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::environments::TestEnvironment;
use super::task::Task;

/// A thread-safe queue of test tasks, ordered by priority.
#[derive(Debug)]
pub struct TaskQueue {
    tasks: Vec<Task>,
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug)]
struct QueueState {
    pending: Vec<usize>,
    running: usize,
    /// The number of workers that are waiting for exclusive access or currently have it.
    exclusive_requests: usize,
    exclusive_running: bool,
}

impl TaskQueue {
    pub fn new(tasks: Vec<Task>) -> Self {
        let pending = (0..tasks.len()).collect();
        Self {
            tasks,
            state: Mutex::new(QueueState {
                pending,
                running: 0,
                exclusive_requests: 0,
                exclusive_running: false,
            }),
            changed: Condvar::new(),
        }
    }

    pub fn tasks(&self) -> &[Task] {
        &self.tasks
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_until<'a>(
        &self,
        state: MutexGuard<'a, QueueState>,
        until: impl Fn(&QueueState) -> bool,
    ) -> MutexGuard<'a, QueueState> {
        self.changed
            .wait_while(state, |state| !until(state))
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index of a worker's next task. Blocks while another worker has or awaits
    /// exclusive access. The caller must call [`TaskQueue::finish_task`] after running the task.
    pub fn next_task(&self, prefers_qemu: bool, last: Option<TestEnvironment>) -> Option<usize> {
        let mut state = self.wait_until(self.lock(), |state| state.exclusive_requests == 0);
        let task = take_next(&mut state.pending, &self.tasks, prefers_qemu, last)?;
        state.running += 1;
        Some(task)
    }

    /// Returns the number of tasks that no worker has taken yet.
    pub fn unstarted(&self) -> usize {
        self.lock().pending.len()
    }

    pub fn finish_task(&self) {
        self.lock().running -= 1;
        self.changed.notify_all();
    }

    /// Waits until no other task is running, and then runs `action` with exclusive access. The
    /// caller must hold an unfinished task.
    pub fn run_exclusive<T>(&self, action: impl FnOnce() -> T) -> T {
        let mut state = self.lock();
        state.running -= 1;
        state.exclusive_requests += 1;
        self.changed.notify_all();
        let mut state = self.wait_until(state, |state| {
            state.running == 0 && !state.exclusive_running
        });
        state.exclusive_running = true;
        drop(state);
        let result = action();
        let mut state = self.lock();
        state.running += 1;
        state.exclusive_requests -= 1;
        state.exclusive_running = false;
        drop(state);
        self.changed.notify_all();
        result
    }
}

/// Removes and returns a worker's next task from `pending`, in this order of preference:
///
/// 1. For a QEMU worker (`prefers_qemu`), a task that can reuse the worker's running guest. `last`
///    is that guest's environment.
/// 2. A QEMU task for a QEMU worker, or a non-QEMU task for any other worker.
/// 3. Any remaining task.
fn take_next(
    pending: &mut Vec<usize>,
    tasks: &[Task],
    prefers_qemu: bool,
    last: Option<TestEnvironment>,
) -> Option<usize> {
    let find = |predicate: &dyn Fn(&Task) -> bool| {
        pending.iter().position(|&task| predicate(&tasks[task]))
    };
    let at = find(&|task| task.is_emulated() && prefers_qemu && Some(task.env) == last)
        .or_else(|| find(&|task| task.is_emulated() == prefers_qemu))
        .or_else(|| find(&|_| true))?;
    Some(pending.remove(at))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;
    use std::time::Duration;

    use super::super::task::testing::task;
    use super::*;
    use crate::vm::Flavour;
    use crate::vm::Kernel::{V6_1, V6_12};

    #[test]
    fn test_worker_picks_tasks_by_vm_reuse_and_then_by_qemu_preference() {
        let envs = [
            TestEnvironment::Host,
            TestEnvironment::Guest(Flavour::Debian, V6_1),
            TestEnvironment::Guest(Flavour::Debian, V6_12),
            TestEnvironment::Guest(Flavour::Debian, V6_1),
            TestEnvironment::Guest(Flavour::UserMode, V6_12),
        ];
        let tasks = envs.map(|env| task("a", env));
        let order = |prefers_qemu| {
            let (mut pending, mut last) = (Vec::from_iter(0..tasks.len()), None);
            let next = || {
                let task = take_next(&mut pending, &tasks, prefers_qemu, last)?;
                last = Some(tasks[task].env);
                Some(task)
            };
            std::iter::from_fn(next).collect::<Vec<usize>>()
        };
        assert_eq!(order(true), [1, 3, 2, 0, 4]);
        assert_eq!(order(false), [0, 4, 1, 2, 3]);
    }

    #[test]
    fn exclusive_task_never_overlaps_other_tasks() {
        let queue = &TaskQueue::new((0..40).map(|_| task("a", TestEnvironment::Host)).collect());
        let (exclusive, work) = (&AtomicBool::new(false), Duration::from_millis(1));
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(move || {
                    while let Some(task) = queue.next_task(false, None) {
                        assert!(
                            !exclusive.load(Ordering::SeqCst),
                            "a task started during an exclusive task"
                        );
                        thread::sleep(work);
                        if task % 5 == 0 {
                            queue.run_exclusive(|| {
                                assert!(
                                    !exclusive.swap(true, Ordering::SeqCst),
                                    "exclusive tasks overlap"
                                );
                                thread::sleep(work);
                                exclusive.store(false, Ordering::SeqCst);
                            });
                        }
                        queue.finish_task();
                    }
                });
            }
        });
        assert_eq!(queue.next_task(false, None), None);
    }
}
