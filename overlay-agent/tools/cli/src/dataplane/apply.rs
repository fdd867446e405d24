//! `overlay dataplane apply`: reconciles the kernel with a data-plane file once, without a cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use overlay_dataplane::{
    desired::{DataPlane, DataPlaneSettings},
    file::{File, Format, keys::KeyEntry},
    reconcile::{self, Kernel as _, ReconcileError},
    validate,
};
use overlay_environment::text_file::{self, FileSpec};
use overlay_kernel::host::Host;
use overlay_storage::{
    Directories, key_file,
    last_desired::{DesiredRecord, LastDesired},
};

use super::report;
use crate::{CliError, Outcome, human, listing::join, stop::StopSignal};

const DATA_PLANE_FILE: FileSpec = FileSpec {
    name: "data-plane file",
    max_bytes: 1 << 28,
};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// File that describes this host's networks, peers and endpoints (the data-plane file), in TOML
    /// or JSON
    file: PathBuf,
    /// Print the planned steps without applying them
    #[arg(long)]
    dry_run: bool,
    /// Do not print the individual steps
    #[arg(short, long)]
    quiet: bool,
}

pub async fn run(directories: Directories, arguments: &Arguments) -> Result<Outcome, CliError> {
    let desired = read_desired(&arguments.file)?;
    let (mut host, previous_settings) = open_host(&directories, &desired)?;
    if arguments.dry_run {
        return dry_run(&mut host, &desired).await;
    }
    let stop = StopSignal::watch()?;
    host.take_over()?;
    DesiredRecord::new(&desired, &previous_settings).write(&directories.run)?;
    let mut known = None;
    let stopped = || stop.is_requested();
    let applied = reconcile::reconcile_from(
        &mut host,
        &desired,
        &mut known,
        &mut Default::default(),
        stopped,
        |_, _| {},
    )
    .await;
    if let Some(known) = &known {
        host.renew_flow_lease(&known.objects).await;
    }
    let report = applied.map_err(to_cli_error)?;
    if report.failed.is_empty() && !report.interrupted {
        DesiredRecord::settled(&desired).write(&directories.run)?;
    }
    Ok(report::print(&report, !arguments.quiet))
}

/// Treats an invalid data plane as invalid input.
pub(crate) fn to_cli_error<E>(error: ReconcileError<E>) -> CliError
where
    ReconcileError<E>: Into<anyhow::Error>,
{
    match error {
        ReconcileError::Invalid(_) => CliError::input(error),
        _ => CliError::from(error),
    }
}

/// Opens a [`Host`] that also recognizes the kernel objects created under the settings of
/// previously applied data planes. Returns the `Host` and those previous settings.
pub(crate) fn open_host(
    directories: &Directories,
    desired: &DataPlane,
) -> Result<(Host, Vec<DataPlaneSettings>), CliError> {
    let last = LastDesired::read(&directories.run)?;
    let previous_settings = last.as_ref().map(LastDesired::settings).unwrap_or_default();
    let host = Host::open(directories.clone(), &desired.settings, &previous_settings)?;
    Ok((host, previous_settings))
}

/// Reads and validates a data-plane file, together with the key file that it refers to.
pub(crate) fn read_desired(path: &Path) -> Result<DataPlane, CliError> {
    let text = text_file::read(path, DATA_PLANE_FILE).map_err(CliError::input)?;
    let file = File::parse(&text, Format::detect(path, &text))
        .with_context(|| format!("{}", path.display()))
        .map_err(CliError::Input)?;
    let keys: Vec<KeyEntry> = match &file.keys {
        Some(keys) => {
            let directory = path.parent().unwrap_or(Path::new(""));
            key_file::read(&directory.join(keys)).map_err(CliError::input)?
        }
        None => Vec::new(),
    };
    let desired = file
        .to_data_plane(&keys)
        .with_context(|| format!("{}", path.display()))
        .map_err(CliError::Input)?;
    validate::validate(&desired).map_err(|errors| {
        CliError::Input(anyhow!(
            "{}:\n  {}",
            path.display(),
            join(errors.iter(), "\n  ")
        ))
    })?;
    Ok(desired)
}

async fn dry_run(host: &mut Host, desired: &DataPlane) -> Result<Outcome, CliError> {
    let host_state = host.underlay_state(desired).await?;
    let observed = host.observe().await?;
    let used = host.used_keys()?;
    let plan = reconcile::plan(desired, &host_state, &observed, &used)
        .map_err(|errors| CliError::Input(anyhow!(join(errors.iter(), "\n"))))?;
    for step in &plan.steps {
        println!("would {step}");
    }
    println!(
        "{} to apply",
        human::pluralize(plan.steps.len(), "change", "changes")
    );
    report::print_problems(&plan.problems);
    let all_open = plan.problems.iter().all(|problem| !problem.closes);
    Ok(Outcome::success_if(all_open))
}
