//! Options and output helpers that all list commands share: `--format`, `--quiet` and `--filter`.

use anyhow::anyhow;
use overlay_cluster::names::Labels;
use serde::Serialize;

use super::{CliError, Context, Format, Outcome, filter_keys::FilterKeys, table};

#[derive(Debug, Clone, clap::Args)]
pub struct ListOptions {
    #[command(flatten)]
    pub filters: Filters,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
    /// Print only names
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
}

#[derive(Debug, Clone, Default, clap::Args)]
pub struct Filters {
    /// Filter the output (can be repeated). Different keys must all match; for a repeated key, one
    /// value must match
    #[arg(short, long = "filter", value_name = "KEY=VALUE", value_parser = parse_filter)]
    filters: Vec<(String, String)>,
}

pub fn parse_filter(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_ascii_lowercase(), value.to_owned())),
        _ => Err("not a valid filter: write KEY=VALUE, such as name=web".into()),
    }
}

impl Filters {
    pub fn new(filters: Vec<(String, String)>) -> Self {
        Self { filters }
    }

    /// Replaces aliases with their canonical keys. Rejects unknown keys, which would otherwise
    /// silently match nothing or everything.
    pub fn resolve(&self, known: FilterKeys) -> Result<Self, CliError> {
        let mut filters = Vec::new();
        for (given, value) in &self.filters {
            let key = known.resolve(given).ok_or_else(|| {
                CliError::Input(anyhow!("unknown filter `{given}`: use one of {known}"))
            })?;
            filters.push((key.to_owned(), value.clone()));
        }
        Ok(Self { filters })
    }

    pub fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> + 'a {
        self.filters
            .iter()
            .filter(move |(known, _)| known == key)
            .map(|(_, value)| value.as_str())
    }

    /// Returns `true` if there is no filter for `key`, or if `predicate` accepts at least one of
    /// the values given for `key`.
    pub fn matches(&self, key: &str, predicate: impl Fn(&str) -> bool) -> bool {
        let mut values = self.values(key).peekable();
        values.peek().is_none() || values.any(predicate)
    }

    /// Returns whether `labels` satisfies every `label=KEY` and `label=KEY=VALUE` filter.
    pub fn matches_labels(&self, labels: &Labels) -> bool {
        self.values("label")
            .all(|selector| match selector.split_once('=') {
                Some((key, value)) => labels.get(key) == Some(value),
                None => labels.get(selector).is_some(),
            })
    }
}

impl ListOptions {
    /// Prints `items` as bare names (`--quiet`), as JSON, or as a table with a header row.
    pub fn print<T: Serialize, const N: usize>(
        &self,
        context: &mut Context,
        items: &[T],
        name: impl Fn(&T) -> String,
        headers: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<Outcome, CliError> {
        // `--quiet` conflicts with `--format`, so the format is then the default.
        context.print(self.format, &items, || match self.quiet {
            true => join_lines(items.iter().map(name)),
            false => table::render_columns(headers, items.iter().map(row)),
        })?;
        Ok(Outcome::Success)
    }
}

/// Serializes `value` as pretty-printed JSON with a trailing newline.
pub fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<String, CliError> {
    Ok(serde_json::to_string_pretty(value)? + "\n")
}

/// Formats labels as comma-separated `KEY=VALUE` pairs, like `docker network ls`.
pub fn format_labels(labels: &Labels) -> String {
    join_with_commas(labels.iter().map(|(key, value)| format!("{key}={value}")))
}

/// Joins values without spaces, for use in a single table cell.
pub fn join_with_commas<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    join(items, ",")
}

pub fn join<T: ToString>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(separator)
}

/// Puts each value on a line of its own.
pub fn join_lines<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|it| it.to_string() + "\n").collect()
}
