//! Names the sender that fills the table of policy denials or the table of monitored flows.

use std::path::PathBuf;

use overlay_api::status::Problem;
use overlay_dataplane::step::from_mapped_bytes;
use overlay_ebpf::abi::{AddressKey, ReportTable, ReportUser, Vni};
use overlay_kernel::bpf::{BpfError, ReportUsage};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::{Finding, ProblemCode, Subject};
use tokio::task::spawn_blocking;

/// Returns a problem for each of the two tables that is nearly full.
pub(crate) async fn problems(
    runtime: &NodeRuntime,
    pins: PathBuf,
) -> Result<Vec<Problem>, BpfError> {
    let read = spawn_blocking(move || match ReportUsage::open(&pins)? {
        Some(usage) => usage.largest_user(ReportTable::Flows),
        None => Ok(None),
    });
    // The task fails only if the agent is shutting down.
    let Ok(flows) = read.await else {
        return Ok(Vec::new());
    };
    let largest = [
        ("policy denials", runtime.denials.largest_sender()),
        ("monitored flows", flows?),
    ];
    let problem = |(entries, sender): (&str, Option<AddressKey>)| {
        let (sender, subject) = name_sender(runtime, sender?)?;
        let finding = Finding::new(
            ProblemCode::REPORT_TABLE_HIGH,
            format_args!(
                "this node's table of {entries} is nearly full, and {sender} caused the most \
                 entries, so some of that traffic is not reported in detail"
            ),
        );
        Some(Problem::from(finding.with_subjects([subject])))
    };
    Ok(largest.into_iter().filter_map(problem).collect())
}

/// Returns a description of a sender and its subject, or `None` if its network has been removed.
fn name_sender(runtime: &NodeRuntime, sender: AddressKey) -> Option<(String, Subject)> {
    let vni = Vni::new(sender.vni).ok()?;
    let network = runtime.view().networks.get(&vni)?.name.to_string();
    if sender.address == ReportUser::OTHER_ADDRESSES {
        let text = format!("traffic from outside the endpoints of network {network}");
        return Some((text, Subject::network(network)));
    }
    let address = from_mapped_bytes(&sender.address);
    let mut local = runtime.endpoints().into_iter();
    let local =
        local.find(|it| it.vni == vni && it.addresses.iter().any(|(own, _)| *own == address));
    let name = local.map(|it| it.name).or_else(|| {
        runtime.read(|machine| {
            let remote = machine.remote().accepted().by_address(vni, address);
            remote.map(|(_, it)| it.name.to_string())
        })
    });
    Some(match name.filter(|name| !name.is_empty()) {
        Some(name) => (
            format!("endpoint {name} in network {network}"),
            Subject::endpoint(network, name),
        ),
        None => (
            format!("{address} in network {network}"),
            Subject::network(network),
        ),
    })
}
