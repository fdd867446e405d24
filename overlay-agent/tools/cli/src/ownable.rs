//! `overlay node allow-owns`: shows or restricts the subnets that endpoints on workers may own.

use anyhow::Context as _;
use ipnet::IpNet;
use overlay_api::node::OwnableSubnets;

use super::{CliError, Context, Outcome, listing::join, values};

#[derive(Debug, clap::Args)]
#[group(id = "allowed", multiple = false)]
pub struct Arguments {
    /// Allow only subnets within these ranges, which replace the current ranges
    #[arg(value_name = "RANGE", value_delimiter = ',', value_parser = values::parse_subnet)]
    ranges: Vec<IpNet>,
    /// Allow this range in addition to the current ranges
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = values::parse_subnet)]
    add: Vec<IpNet>,
    /// Allow no subnet
    #[arg(long)]
    none: bool,
    /// Remove the restriction
    #[arg(long)]
    any: bool,
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let Arguments {
        ranges,
        add,
        none,
        any,
    } = arguments;
    let current = if none || any || !ranges.is_empty() || !add.is_empty() {
        let allowed = match add.is_empty() {
            true => (!any).then_some(ranges),
            false => Some(extended(
                context.client.ownable_subnets().await?.allowed,
                add,
            )?),
        };
        context
            .client
            .set_ownable_subnets(&OwnableSubnets { allowed })
            .await?
    } else {
        context.client.ownable_subnets().await?
    };
    let subnets = match current.allowed.as_deref() {
        None => "any subnet that no other node reaches directly".to_owned(),
        Some([]) => "no subnet".to_owned(),
        Some(ranges) => format!("subnets within {}", join(ranges, ", ")),
    };
    context
        .terminal
        .print_line(format!("Workers may own {subnets}."))?;
    Ok(Outcome::Success)
}

/// Returns the `allowed` ranges followed by the `added` ones. Fails if the cluster has no list.
fn extended(allowed: Option<Vec<IpNet>>, added: Vec<IpNet>) -> anyhow::Result<Vec<IpNet>> {
    let allowed = allowed.context(
        "cannot add a range, because the cluster has no list of allowed ranges: run `overlay node \
         allow-owns RANGE...` with all ranges that workers may own, including the private ones",
    )?;
    Ok([allowed, added].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_added_only_to_an_existing_list() {
        let [old, new] = ["10.0.0.0/8", "203.0.113.0/24"].map(|it| it.parse::<IpNet>().unwrap());
        assert_eq!(extended(Some(vec![old]), vec![new]).unwrap(), [old, new]);
        let error = extended(None, vec![new]).unwrap_err().to_string();
        assert!(error.contains("overlay node allow-owns RANGE"), "{error}");
    }
}
