//! `overlay web`: serves the page on loopback, and passes its questions on to the agent with the rights of this process.

mod site;

use std::{io, net::Ipv4Addr, sync::Arc};

use anyhow::anyhow;
use tokio::net::TcpListener;

use self::site::Site;
use super::{Context, Failure, Outcome, status};
use crate::http_server;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Port on 127.0.0.1 [default: any that is free]
    #[arg(short, long)]
    port: Option<u16>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, Failure> {
    // Who may not use the agent, or has no cluster, hears so here and not in the browser.
    context.client.within(status::PATIENCE).node("self").await?;
    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::AddrInUse => "another program listens there".to_owned(),
            io::ErrorKind::PermissionDenied => "ports below 1024 are root's".to_owned(),
            _ => error.to_string(),
        };
        anyhow!("cannot serve at 127.0.0.1:{port}: {why}; name another `--port`, or none")
    })?;
    let address = listener.local_addr()?;
    let port = address.port();
    let site = Site::new(context.client.clone());
    let site =
        Arc::new(site.map_err(|error| anyhow!("the system gives no random numbers: {error}"))?);
    // From here on Ctrl-C is an ordinary end.
    let mut interrupts = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    context
        .terminal
        .line(format_args!("http://{address}/{}/", site.secret()))?;
    context.terminal.note(format!(
        "overlay: whoever has this address sees the cluster, until Ctrl-C. From another machine: \
         `ssh -N -L {port}:{address} THIS-HOST`, then the same address"
    ))?;
    let answer = move |request| site.clone().answer(request);
    http_server::serve(listener, interrupts.recv(), answer).await;
    Ok(Outcome::Good)
}
