//! `overlay web`: serves the web UI on the loopback interface, and forwards the UI's queries to the
//! agent with this process's privileges.

mod flows;
mod site;
mod workload;

use std::{io, net::Ipv4Addr, sync::Arc};

use anyhow::anyhow;
use overlay_server_sockets::http_server;
use tokio::net::TcpListener;

use self::site::WebUi;
use super::{CliError, Context, Outcome, status};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(short, long)]
    port: Option<u16>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    // Fail here instead of in the browser if the user cannot access the agent or this host is not
    // in a cluster.
    context
        .client
        .within(status::STATUS_TIMEOUT)
        .node("self")
        .await?;
    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| {
        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => "the port is already in use".to_owned(),
            io::ErrorKind::PermissionDenied => {
                "ports below 1024 require root privileges".to_owned()
            }
            _ => error.to_string(),
        };
        anyhow!(
            "cannot listen on 127.0.0.1:{port}: {reason}; choose a different `--port`, or omit the \
             option"
        )
    })?;
    let address = listener.local_addr()?;
    let port = address.port();
    let site = WebUi::new(context.client.clone());
    let site = Arc::new(
        site.map_err(|error| anyhow!("failed to get random bytes from the kernel: {error}"))?,
    );
    // Install the handler before printing the URL, so that Ctrl-C exits cleanly from then on.
    let mut interrupts = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    context
        .terminal
        .print_line(format_args!("http://{address}/{}/", site.secret()))?;
    context.terminal.eprint_line(format!(
        "overlay: anyone who has this URL can view the cluster until you press Ctrl-C. To open \
         it from another machine, run `ssh -N -L {port}:{address} THIS-HOST` there and use the \
         same URL"
    ))?;
    let handler = move |request| site.clone().handle(request);
    http_server::serve(listener, interrupts.recv(), handler).await;
    Ok(Outcome::Success)
}
