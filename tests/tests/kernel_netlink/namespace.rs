//! Helpers that create anonymous network namespaces and run commands in them.

use std::{
    fs::{self, File},
    future::Future,
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    process::{Command, Output},
    thread,
};

use overlay_dataplane::desired::NetnsRef;
use rustix::thread::move_into_link_name_space;
use serde_json::Value;

/// An anonymous network namespace that is destroyed on drop.
pub struct Namespace(File);

impl Namespace {
    pub fn new() -> Self {
        let opened = thread::spawn(|| {
            unshare_network();
            File::open("/proc/thread-self/ns/net").expect("open the new namespace")
        });
        Self(opened.join().expect("create a network namespace"))
    }

    pub fn netns_ref(&self) -> NetnsRef {
        NetnsRef::Path(self.path().into())
    }

    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Runs a command in the namespace and returns its stdout. Panics if the command fails.
    pub fn command(&self, line: &str) -> String {
        self.enter(|| command(line))
    }

    pub fn read(&self, path: &str) -> String {
        self.enter(|| fs::read_to_string(path).expect(path))
    }

    /// Runs `work` on a thread in the namespace. Starting `nsenter` would be slow in a guest.
    fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let run = || {
            move_into_link_name_space(self.0.as_fd(), None).expect("enter the namespace");
            work()
        };
        let result = thread::scope(|scope| scope.spawn(run).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn json(&self, line: &str) -> Value {
        parse(&self.command(line))
    }
}

/// Runs `test` in a new network namespace. The namespace contains only a loopback device, which is
/// down.
pub fn in_new_netns<F, Fut>(test: F)
where
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = ()>,
{
    let thread = thread::spawn(|| {
        unshare_network();
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build a runtime")
            .block_on(test());
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn unshare_network() {
    // SAFETY: `unshare` changes only the calling thread's namespace and accesses no memory.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    assert_eq!(
        result,
        0,
        "these tests need root: unshare: {}",
        io::Error::last_os_error()
    );
}

/// Runs a whitespace-separated command line in the calling thread's namespace and returns its
/// stdout. Panics if the command fails.
pub fn command(line: &str) -> String {
    let output = try_command(line);
    assert!(
        output.status.success(),
        "`{line}` exited with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

pub fn try_command(line: &str) -> Output {
    let mut words = line.split_whitespace();
    let program = words.next().expect("a program");
    Command::new(program)
        .args(words)
        .output()
        .unwrap_or_else(|error| panic!("cannot run `{line}`: {error}"))
}

pub fn json(line: &str) -> Value {
    parse(&command(line))
}

/// Returns whether a device in the output of `ip -j link` is up and has a carrier. This checks the
/// flags, because the kernel updates `operstate` later, from a work queue (net/core/link_watch.c).
pub fn is_up(device: &Value) -> bool {
    let flags = device["flags"].as_array().expect("flags");
    flags.iter().any(|flag| flag == "UP") && flags.iter().any(|flag| flag == "LOWER_UP")
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in {text}"))
}
