//! Turns an overview into the rows that `overlay top` shows.

use std::cmp::Reverse;

use overlay_api::{
    Time,
    overview::{ContainerTraffic, Load, Overview, Partner},
    status::Problem,
};
use overlay_primitives::text::visible;
use serde::Serialize;

use crate::{causes::find_causes, cluster_status, human, listing::join_with_commas, table};

/// Maximum number of entries in a container's list of the endpoints and addresses with which it
/// exchanges traffic.
const MAX_LISTED_PARTNERS: usize = 2;

pub const HOST_HEADERS: [&str; 6] = ["HOST", "SENT", "RECEIVED", "LINK", "SOFTIRQ", "QUEUE DROPS"];
pub const CONTAINER_HEADERS: [&str; 8] = [
    "CONTAINER",
    "HOST",
    "SENT",
    "RECEIVED",
    "ENCRYPTION",
    "RETRANS",
    "WITH",
    "NETWORK",
];

/// One snapshot of the cluster's traffic, in the form that `--format json` prints.
#[derive(Serialize)]
pub struct TopSnapshot<'a> {
    time: Time,
    pub containers: Vec<ContainerEntry<'a>>,
    /// Number of low-traffic containers that the hosts omitted from their reports.
    pub other_containers: usize,
    hosts: Vec<HostLoad<'a>>,
    bottleneck: Option<&'a str>,
    /// The hosts' problems, followed by blocked paths and by warnings that the view is incomplete.
    pub problems: Vec<Problem>,
}

#[derive(Serialize)]
pub struct ContainerEntry<'a> {
    pub node: &'a str,
    #[serde(flatten)]
    pub traffic: &'a ContainerTraffic,
}

#[derive(Serialize)]
struct HostLoad<'a> {
    name: &'a str,
    load: Option<&'a Load>,
}

impl<'a> TopSnapshot<'a> {
    pub fn new(overview: &'a Overview) -> Self {
        let (mut containers, mut hosts, mut other_containers) = (Vec::new(), Vec::new(), 0);
        for host in &overview.hosts {
            let (node, report) = (host.name.as_str(), host.report.as_ref());
            hosts.push(HostLoad {
                name: node,
                load: report.map(|report| &report.load),
            });
            if let Some(traffic) = report.and_then(|report| report.traffic.as_ref()) {
                containers.extend(
                    traffic
                        .containers
                        .iter()
                        .map(|traffic| ContainerEntry { node, traffic }),
                );
                other_containers = traffic.other_containers.saturating_add(other_containers);
            }
        }
        containers.sort_by_key(|container| Reverse(container.traffic.per_second.bytes()));
        Self {
            time: overview.time,
            containers,
            other_containers,
            hosts,
            bottleneck: overview.bottleneck.as_deref(),
            problems: find_causes(overview)
                .into_iter()
                .map(|it| it.problem)
                .collect(),
        }
    }

    /// Renders the whole snapshot, for a file or a pipe.
    pub fn to_text(&self, overview: &Overview) -> String {
        let mut text = cluster_status::render_summary(overview);
        for problem in &self.problems {
            text += &format!("Problem:     {}\n", visible::escape_line(&problem.message));
        }
        text = text + "\n" + &table::render_columns(HOST_HEADERS, host_rows(overview)) + "\n";
        text +=
            &table::render_columns(CONTAINER_HEADERS, self.containers.iter().map(container_row));
        match self.other_containers {
            0 => text,
            others => format!("{text}and {others} more\n"),
        }
    }
}

/// Returns a row for each host. Hosts at a limit come first, and then the busiest ones.
pub fn host_rows(overview: &Overview) -> Vec<[String; 6]> {
    let mut hosts = Vec::from_iter(&overview.hosts);
    hosts.sort_by_key(|host| {
        let load = host.report.as_ref().map(|report| &report.load);
        let device = load.and_then(|load| load.device.as_ref());
        let rate = device.map(|it| it.sent_bytes_per_second.max(it.received_bytes_per_second));
        Reverse((load.is_some_and(|load| load.limit.is_some()), rate))
    });
    let rows = hosts.into_iter().map(|host| {
        let [sent, received, link, soft_interrupts, drops] = cluster_status::load_cells(host);
        [
            host.name.clone(),
            sent,
            received,
            link,
            soft_interrupts,
            drops,
        ]
    });
    rows.collect()
}

pub fn container_row(ContainerEntry { node, traffic }: &ContainerEntry) -> [String; 8] {
    let partner = |partner: &Partner| match &partner.service {
        Some(service) => format!("{service}/{}", partner.name),
        None => partner.name.clone(),
    };
    let listed = traffic.partners.iter().take(MAX_LISTED_PARTNERS);
    let others = (traffic.partners.len() - listed.len()).saturating_add(traffic.other_partners);
    let mut partner_list = join_with_commas(listed.map(partner));
    if others > 0 {
        partner_list += &format!(" +{others}");
    }
    [
        traffic.name.clone(),
        (*node).to_owned(),
        human::rate(traffic.per_second.sent_bytes),
        human::rate(traffic.per_second.received_bytes),
        join_with_commas(traffic.encryption.iter().map(|it| it.name())),
        format!("{}/s", traffic.per_second.retransmits),
        partner_list,
        traffic.network.clone(),
    ]
}
