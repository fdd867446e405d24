//! The demo program. `cargo xtask demo` runs it on the local machine or in the test VM.

use std::process::ExitCode;

use overlay_testbed::{
    demo,
    supervise::{self, OnInterrupt},
};

fn main() -> ExitCode {
    let (mut keep, mut without_ipsec) = (false, false);
    for argument in std::env::args().skip(1) {
        match argument.as_str() {
            "--keep" => keep = true,
            "--without-ipsec" => without_ipsec = true,
            other => {
                eprintln!("demo: unknown argument {other}; expected --keep or --without-ipsec");
                return ExitCode::from(2);
            }
        }
    }
    // `--keep` starts an interactive shell, which handles Ctrl-C itself.
    let interrupt = if keep {
        OnInterrupt::Ignore
    } else {
        OnInterrupt::KillChild
    };
    supervise::run_in_child("demo", interrupt, || {
        demo::run(keep, without_ipsec).map(|good| u8::from(!good))
    })
}
