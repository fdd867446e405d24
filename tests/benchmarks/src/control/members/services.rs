//! Creates the services that select the fake nodes' endpoints, and measures further ones.

use std::{net::Ipv4Addr, time::Instant};

use anyhow::Result;
use overlay_api::{client::ApiClient, service::ServiceCreate};
use overlay_cluster::{
    names::Labels,
    replicated::command::Command,
    rows::log::{RowWrite, Rows},
};
use overlay_service::row::{ClusterService, ServiceAttributes};

use super::{Bench, MANAGER, NETWORK, percentiles, report::Stopwatch};

/// The address of the first service. It is in the last part of the subnet, which is leased last.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 95, 0, 1);
const PORT: &str = "80:8080";
/// Number of services per Raft command.
const BATCH: usize = 250;
/// Number of services that are created and removed through the API.
const SAMPLES: u32 = 50;

/// Returns the label of the backends of a service.
pub fn label(service: u32) -> (String, String) {
    let key = "app.kubernetes.io/instance".to_owned();
    (key, format!("shop-{service}"))
}

pub fn selector(service: u32) -> Result<Labels> {
    Ok(Labels::new([label(service)].into())?)
}

/// Proposes the services in batches, because the API creates only one service per request.
pub fn create_all(bench: &Bench<'_>) -> Result<()> {
    let numbers = Vec::from_iter(0..bench.options.member_services);
    bench.block_on(async || {
        let mut connection = bench.manager.connect(MANAGER).await?;
        for batch in numbers.chunks(BATCH) {
            let mut write = RowWrite::default();
            for &number in batch {
                let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number);
                let service = ClusterService {
                    network: bench.vni,
                    name: format!("shop-{number}"),
                    attributes: ServiceAttributes {
                        addresses: vec![address.into()],
                        ports: [PORT.parse()?].into(),
                        selector: selector(number)?,
                        ..ServiceAttributes::default()
                    },
                };
                let one = service.to_row_write(&Rows::new());
                write.expected_versions.extend(one.expected_versions);
                write.rows.extend(one.rows);
            }
            connection.propose(Command::WriteRows(write), false).await?;
        }
        connection.close().await;
        Ok(())
    })
}

/// Creates and removes further services through the manager's API, one at a time.
pub fn measure(bench: &Bench<'_>) -> Result<()> {
    let client = ApiClient::new(bench.cluster.agent(MANAGER)?.socket());
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    let (mut created, mut removed) = (Vec::new(), Vec::new());
    bench.block_on(async || {
        for number in 0..SAMPLES {
            let request = ServiceCreate {
                name: format!("extra-{number}"),
                network: NETWORK.to_owned(),
                ports: vec![PORT.parse()?],
                selector: selector(number)?,
                ..ServiceCreate::default()
            };
            let started = Instant::now();
            client.create_service(&request).await?;
            created.push(started.elapsed());
            let started = Instant::now();
            client.remove_service(NETWORK, &request.name).await?;
            removed.push(started.elapsed());
        }
        Ok(())
    })?;
    let mut columns = stopwatch.columns()?;
    columns.extend(percentiles::columns(&mut created));
    bench.print("create a service", columns);
    let columns = percentiles::columns(&mut removed);
    bench.print("remove a service", columns.to_vec());
    Ok(())
}
