//! `overlay trace`: follows a probe from a container to a destination.

use std::net::IpAddr;

use clap::builder::NonEmptyStringValueParser;
use overlay_api::trace::{HopKind, HopResult, Trace, TracePort, TraceProtocol, TraceRequest};
use overlay_primitives::text::visible::escape_line;

use super::{CliError, Context, Format, Outcome};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The client: the name, alias or IP address of a container or an attached host, NAMESPACE/POD,
    /// or a service, which stands for one of its backends
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    source: String,
    /// The server: a container, a pod, a service, a DNS name or an IP address. Append `/udp` to the
    /// port for UDP, and put an IPv6 address in brackets. Without a port, the probe is a ping, or
    /// goes to a service's only port
    #[arg(value_name = "DESTINATION[:PORT]", value_parser = parse_destination)]
    destination: (String, Option<TracePort>),
    /// Network name or VXLAN ID (VNI) [default: a network that both ends share]
    #[arg(long)]
    network: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

fn parse_destination(text: &str) -> Result<(String, Option<TracePort>), String> {
    if text.contains("://") {
        return Err("not a valid destination: write HOST:PORT instead of a URL".into());
    }
    let has_no_port = text.parse::<IpAddr>().is_ok() || text.ends_with(']');
    let (host, port) = match text.rsplit_once(':').filter(|_| !has_no_port) {
        Some((host, port)) => (host, Some(parse_port(port)?)),
        None => (text, None),
    };
    let host = (host.strip_prefix('[').and_then(|it| it.strip_suffix(']'))).unwrap_or(host);
    let is_name = |it: char| it.is_ascii_alphanumeric() || "-_./".contains(it);
    if host.parse::<IpAddr>().is_err() && (host.is_empty() || !host.chars().all(is_name)) {
        return Err("not a valid destination: write a name or an IP address, as in db:5432 or [fd00::1]:53/udp".into());
    }
    Ok((host.to_owned(), port))
}

fn parse_port(text: &str) -> Result<TracePort, String> {
    let (number, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut protocols = [TraceProtocol::Tcp, TraceProtocol::Udp].into_iter();
    let protocol = protocols.find(|it| it.name().eq_ignore_ascii_case(name));
    let port = protocol.zip(number.parse().ok().filter(|it| *it != 0));
    port.map(|(protocol, number)| TracePort { protocol, number })
        .ok_or_else(|| {
            "not a valid port: write PORT, PORT/tcp or PORT/udp, with a port from 1 to 65535".into()
        })
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let (destination, port) = arguments.destination;
    let request = TraceRequest {
        source: arguments.source,
        destination,
        port,
        network: arguments.network,
    };
    let trace = context.client.trace(&request).await?;
    context.print(arguments.format, &trace, || render(&trace))?;
    Ok(Outcome::success_if(trace.reached))
}

fn render(trace: &Trace) -> String {
    let mut text = String::new();
    for hop in &trace.hops {
        let result = match hop.result {
            HopResult::Passed => "ok",
            HopResult::Warning => "WARN",
            HopResult::Failed => "FAIL",
            HopResult::Skipped => "–",
            HopResult::Unknown => "?",
        };
        text += &format!(
            "{result:<6}{:<12}{}\n",
            hop.kind.name(),
            escape_line(&hop.message)
        );
        if !hop.remedy.is_empty() {
            text += &format!("{:18}remedy: {}\n", "", escape_line(&hop.remedy));
        }
    }
    let is_unclear = trace.hops.iter().any(|it| it.result == HopResult::Unknown);
    text + &match trace.hops.last() {
        _ if trace.reached => "\nThe probe reaches its destination.\n".to_owned(),
        _ if is_unclear => {
            "\nThe probe gets no response, and the hops marked `?` could not be observed.\n"
                .to_owned()
        }
        Some(hop) if hop.result == HopResult::Failed => {
            format!("\nThe probe stops at the hop `{}`.\n", hop.kind.name())
        }
        Some(hop) if hop.kind == HopKind::Name => "\nNo probe was sent.\n".to_owned(),
        _ => "\nThe probe gets no response.\n".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_api::trace::Hop;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn destination_has_an_optional_port_in_both_ip_families() {
        for (text, host, port) in [
            ("db:5432", "db", Some("5432/tcp")),
            ("shop/db:53/UDP", "shop/db", Some("53/udp")),
            ("10.0.0.3", "10.0.0.3", None),
            ("fd00::53", "fd00::53", None),
            ("[fd00::53]", "fd00::53", None),
            ("[fd00::53]:80", "fd00::53", Some("80/tcp")),
        ] {
            let parsed = parse_destination(text).unwrap();
            assert_eq!(
                (&*parsed.0, parsed.1.map(|it| it.to_string()).as_deref()),
                (host, port)
            );
        }
        for invalid in [
            "",
            ":80",
            "db:",
            "db:0",
            "db:65536",
            "db:80/sctp",
            "http://db",
            "a:b:80",
            "d b",
        ] {
            assert!(parse_destination(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn summary_mentions_only_marks_that_the_hops_have() {
        for (result, summary) in [
            (HopResult::Failed, "stops at the hop `path`.\n"),
            (HopResult::Unknown, "marked `?` could not be observed.\n"),
            (HopResult::Warning, "gets no response.\n"),
            (HopResult::Skipped, "gets no response.\n"),
        ] {
            let hop = Hop {
                kind: HopKind::Path,
                result,
                message: String::new(),
                remedy: String::new(),
            };
            let text = render(&Trace {
                reached: false,
                hops: vec![hop],
            });
            assert!(text.ends_with(summary), "{text}");
        }
    }

    proptest! {
        #[test]
        fn accepted_destination_is_part_of_the_text(text in r"[\[\]a-f0-9:./é]{0,16}") {
            if let Ok((host, _)) = parse_destination(&text) {
                prop_assert!(!host.is_empty() && text.contains(&host));
            }
        }
    }
}
