//! Runs `overlay` commands, and records their effects in the model.

use std::{
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use overlay_tests::lab::command;
use rand::RngExt as _;
use serde_json::Value as Json;

use super::{
    model::{Changes, Key, Value},
    world::{World, log},
};

/// The time after which the operator gives up on a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
/// The share of the submitted commands that the operator interrupts almost immediately.
const INTERRUPTED_SHARE: f64 = 0.12;

#[derive(Debug, Default)]
pub struct Commands {
    pending: Vec<Receiver<Finished>>,
    /// The number of commands that have succeeded.
    pub acknowledged: u32,
    /// The number of commands that failed or were interrupted.
    pub unacknowledged: u32,
}

#[derive(Debug)]
struct Finished {
    changes: Changes,
    started: Instant,
    ended: Instant,
    /// The standard output, if the command has succeeded.
    output: Option<String>,
}

impl World {
    /// Runs a command to its end, and returns its output if it succeeds. `line` has the arguments,
    /// separated by spaces.
    pub fn run(
        &mut self,
        host: u32,
        line: &str,
        input: &str,
        changes: Changes,
    ) -> Result<Option<String>> {
        let finished = self
            .spawn(host, line, input, changes, COMMAND_TIMEOUT)?
            .recv()?;
        Ok(self.record(finished))
    }

    /// Starts a command that may be interrupted, and that may overlap with the next steps.
    pub fn submit(&mut self, host: u32, line: &str, input: &str, changes: Changes) -> Result<()> {
        let patience = match self.rng.random_bool(INTERRUPTED_SHARE) {
            true => Duration::from_millis(self.pick(&[20, 50, 100, 300])?),
            false => COMMAND_TIMEOUT,
        };
        let wait = Duration::from_millis(self.pick(&[0, 50, 3000, 3000, 3000, 3000])?);
        let receiver = self.spawn(host, line, input, changes, patience)?;
        match receiver.recv_timeout(wait) {
            Ok(finished) => drop(self.record(finished)),
            Err(_) => self.commands.pending.push(receiver),
        }
        Ok(())
    }

    /// Records the submitted commands that have ended.
    pub fn collect_commands(&mut self) {
        for receiver in std::mem::take(&mut self.commands.pending) {
            match receiver.try_recv() {
                Ok(finished) => drop(self.record(finished)),
                Err(_) => self.commands.pending.push(receiver),
            }
        }
    }

    /// Waits for all submitted commands, and records them.
    pub fn finish_commands(&mut self) -> Result<()> {
        for receiver in std::mem::take(&mut self.commands.pending) {
            self.record(receiver.recv()?);
        }
        Ok(())
    }

    fn spawn(
        &self,
        host: u32,
        line: &str,
        input: &str,
        changes: Changes,
        patience: Duration,
    ) -> Result<Receiver<Finished>> {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let mut overlay = self.cluster.command(host, &arguments)?;
        let (line, input) = (arguments.join(" "), input.to_owned());
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let started = Instant::now();
            let (outcome, output) =
                match command::run_with_input(&mut overlay, Some(&input), patience) {
                    Ok(it) if it.status.success() => ("ok".to_owned(), Some(it.stdout)),
                    Ok(it) => (format!("{}: {}", it.status, it.stderr.trim()), None),
                    Err(_) => ("interrupted".to_owned(), None),
                };
            let ended = Instant::now();
            log(format_args!(
                "  node-{host}: {line} ({:.1?}) -> {outcome}",
                ended - started
            ));
            let _run_has_failed = sender.send(Finished {
                changes,
                started,
                ended,
                output,
            });
        });
        Ok(receiver)
    }

    fn record(&mut self, finished: Finished) -> Option<String> {
        let Finished {
            changes,
            started,
            ended,
            output,
        } = finished;
        match &output {
            Some(_) => self.commands.acknowledged += 1,
            None => self.commands.unacknowledged += 1,
        }
        // `endpoint attach` prints the addresses that the endpoint must keep.
        if let ([(Key::Endpoint(name), Some(Value::Attached))], Some(text)) =
            (&changes[..], &output)
            && let Some(container) = self.containers.get_mut(name)
            && let Ok(endpoint) = serde_json::from_str::<Json>(text)
            && let Ok(addresses) = serde_json::from_value(endpoint["addresses"].clone())
        {
            container.workload.addresses = addresses;
            container.workload.addresses.sort();
        }
        let acknowledged = output.is_some().then_some(ended);
        self.model.record(changes, started, acknowledged);
        output
    }
}
