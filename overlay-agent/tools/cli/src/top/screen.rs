//! Draws `overlay top` into a terminal of any size, and states what does not fit.

use overlay_api::overview::Overview;
use overlay_primitives::text::visible::escape_line;
use ratatui::{
    Frame,
    layout::{Constraint, Layout},
    style::Stylize as _,
    text::{Line, Text},
    widgets::{Row, Table},
};

use super::{
    snapshot::{CONTAINER_HEADERS, HOST_HEADERS, TopSnapshot, container_row, host_rows},
    view::View,
};
use crate::{cluster_status, human};

const COLUMN_GAP: usize = 2;
/// Columns of names are not shortened below this width.
const MIN_NAME_WIDTH: usize = 11;
/// The container table's columns that hold names.
const NAME_COLUMNS: [usize; 4] = [0, 1, 6, 7];
/// The container table's columns in the order in which a narrow terminal loses them.
const OPTIONAL_COLUMNS: [usize; 5] = [7, 5, 6, 4, 1];

/// Draws the latest `overview`. `error` is the reason why it could not be refreshed.
pub fn draw(frame: &mut Frame, overview: &Overview, error: Option<&str>, view: &mut View) {
    let (width, height) = (
        usize::from(frame.area().width),
        usize::from(frame.area().height),
    );
    let snapshot = TopSnapshot::new(overview);
    let section = (height / 7).max(1);
    let header = header_lines(overview, &snapshot, error, section, width);
    let mut hosts = host_rows(overview);
    hosts.truncate(if height < 14 { 0 } else { (height / 5).max(1) });
    let lengths = [
        header.len() + 1,
        if hosts.is_empty() { 0 } else { hosts.len() + 2 },
    ];
    let [header_area, host_area, container_area, footer_area] = Layout::vertical([
        Constraint::Length(lengths[0] as u16),
        Constraint::Length(lengths[1] as u16),
        Constraint::Fill(1),
        Constraint::Length(2),
    ])
    .areas(frame.area());

    let selected = view.select(&snapshot.containers);
    let capacity = usize::from(container_area.height).saturating_sub(1);
    view.scroll = view.scroll.min(selected.len().saturating_sub(capacity));
    let rows = selected.iter().skip(view.scroll).take(capacity);
    let rows = Vec::from_iter(rows.map(|it| container_row(it)));
    let widths = fit_columns(natural_widths(CONTAINER_HEADERS, &rows), width);
    let mut host_widths = natural_widths(HOST_HEADERS, &hosts);
    let excess = total_width(&host_widths).saturating_sub(width);
    host_widths[0] = host_widths[0]
        .saturating_sub(excess)
        .max(host_widths[0].min(MIN_NAME_WIDTH));

    let mut omitted = Vec::new();
    let containers = (selected.len() - rows.len()).saturating_add(snapshot.other_containers);
    for (count, one, many) in [
        (containers, "container", "containers"),
        (overview.hosts.len() - hosts.len(), "host", "hosts"),
    ] {
        omitted.extend((count > 0).then(|| human::pluralize(count, one, many)));
    }
    let columns = CONTAINER_HEADERS
        .iter()
        .zip(widths)
        .filter(|(_, it)| *it == 0);
    omitted.extend(columns.map(|(header, _)| (*header).to_owned()));
    let omitted = match omitted[..] {
        [] => String::new(),
        _ => format!("Not shown: {}", omitted.join(", ")),
    };
    let footer = [
        fit(&omitted, width).dim().into(),
        Line::from(fit(&help(view), width)).reversed(),
    ];

    frame.render_widget(Text::from(header), header_area);
    frame.render_widget(table(HOST_HEADERS, &hosts, host_widths), host_area);
    frame.render_widget(table(CONTAINER_HEADERS, &rows, widths), container_area);
    frame.render_widget(Text::from_iter::<[Line; 2]>(footer), footer_area);
}

fn header_lines(
    overview: &Overview,
    snapshot: &TopSnapshot,
    error: Option<&str>,
    max_problems: usize,
    width: usize,
) -> Vec<Line<'static>> {
    let summary = cluster_status::render_summary(overview);
    let mut lines = Vec::from_iter(summary.lines().map(|it| Line::from(fit(it, width))));
    let alert =
        |label: &str, text: &str| Line::from(fit(&format!("{label:<13}{text}"), width)).red();
    lines.extend(error.map(|it| alert("Outdated:", it)));
    let problems = snapshot.problems.iter().take(max_problems);
    lines.extend(problems.map(|it| alert("Problem:", &it.message)));
    match snapshot.problems.len().saturating_sub(max_problems) {
        _ if snapshot.problems.is_empty() => {}
        0 => lines.push(alert("", "see `overlay status --cluster` for details")),
        more => lines.push(alert(
            "",
            &format!("and {more} more: see `overlay status --cluster`"),
        )),
    }
    lines
}

fn help(view: &View) -> String {
    let (filter, order) = (
        &view.filter,
        if view.is_reversed { ", reversed" } else { "" },
    );
    let sort = format!("q quit  s sort ({}{order})  r reverse", view.sort.name());
    match (view.is_typing, filter.is_empty()) {
        (true, _) => format!("Filter: {filter}_  Enter apply  Esc clear"),
        (false, true) => format!("{sort}  / filter  ↑↓ scroll"),
        (false, false) => format!("{sort}  Esc clear the filter `{filter}`"),
    }
}

fn text_width(text: &str) -> usize {
    Line::raw(text).width()
}

fn natural_widths<const N: usize>(headers: [&str; N], rows: &[[String; N]]) -> [usize; N] {
    std::array::from_fn(|column| {
        let cells = rows
            .iter()
            .map(|row| text_width(&escape_line(&row[column])));
        cells.fold(headers[column].len(), usize::max)
    })
}

fn total_width(widths: &[usize]) -> usize {
    let shown = widths.iter().filter(|it| **it > 0);
    shown
        .map(|it| it + COLUMN_GAP)
        .sum::<usize>()
        .saturating_sub(COLUMN_GAP)
}

/// Shortens the longest names, and hides columns if that is not enough. A hidden column has width 0.
fn fit_columns(mut widths: [usize; 8], available: usize) -> [usize; 8] {
    let capped = |mut widths: [usize; 8], cap: usize| {
        NAME_COLUMNS
            .iter()
            .for_each(|it| widths[*it] = widths[*it].min(cap));
        widths
    };
    for column in OPTIONAL_COLUMNS {
        if total_width(&capped(widths, MIN_NAME_WIDTH)) > available {
            widths[column] = 0;
        }
    }
    let mut candidates = (MIN_NAME_WIDTH..=available)
        .rev()
        .map(|cap| capped(widths, cap));
    (candidates.find(|it| total_width(it) <= available))
        .unwrap_or_else(|| capped(widths, MIN_NAME_WIDTH))
}

fn table<const N: usize>(
    headers: [&str; N],
    rows: &[[String; N]],
    widths: [usize; N],
) -> Table<'static> {
    let row = |cells: [&str; N]| {
        let shown = cells
            .into_iter()
            .zip(widths)
            .filter(|(_, width)| *width > 0);
        Row::new(shown.map(|(cell, width)| ellipsize_middle(&escape_line(cell), width)))
    };
    let rows = rows.iter().map(|it| row(it.each_ref().map(String::as_str)));
    let shown = widths.into_iter().filter(|it| *it > 0);
    Table::new(rows, shown.map(|it| Constraint::Length(it as u16)))
        .header(row(headers).bold())
        .column_spacing(COLUMN_GAP as u16)
}

/// Returns as many of `letters` as fit in `width` columns.
fn take_width(letters: impl Iterator<Item = char>, mut width: usize) -> Vec<char> {
    let fits = |letter: &char| {
        let rest = width.checked_sub(text_width(letter.encode_utf8(&mut [0; 4])));
        rest.map(|rest| width = rest).is_some()
    };
    letters.take_while(fits).collect()
}

/// Escapes a line, and marks the place where it is cut off.
fn fit(text: &str, width: usize) -> String {
    let text = escape_line(text);
    if text_width(&text) <= width {
        return text.into_owned();
    }
    take_width(text.chars(), width.saturating_sub(1))
        .into_iter()
        .chain(['…'])
        .collect()
}

/// Replaces the middle of `text` with an ellipsis. The end is kept because names often differ only
/// there.
fn ellipsize_middle(text: &str, width: usize) -> String {
    if text_width(text) <= width {
        return text.to_owned();
    }
    let start = take_width(text.chars(), width / 2);
    let end = take_width(text.chars().rev(), width.saturating_sub(1) / 2);
    start
        .into_iter()
        .chain(['…'])
        .chain(end.into_iter().rev())
        .collect()
}

#[cfg(test)]
mod tests {
    use ratatui::{Terminal, backend::TestBackend, crossterm::event::KeyCode};
    use serde_json::{from_value, json};

    use super::*;

    /// Returns an overview of 6 hosts with 5 containers each. The last container is the busiest.
    fn overview() -> Overview {
        let container = |number: u64| {
            let rates = json!({"sent_bytes": number * 123_456, "received_bytes": 99_999, "retransmits": 40 - number, "dropped": 0});
            let partner = json!({"name": "数据库\u{1b}[2J-primary", "encryption": "encrypted", "per_second": rates});
            json!({
                "name": format!("shop-frontend-7d9c5b-{number:02}"), "network": "production", "per_second": rates,
                "encryption": ["encrypted"], "partners": [partner], "other_partners": 0,
            })
        };
        let host = |number: u64| {
            let traffic = json!({
                "encrypted_bytes_per_second": 0, "plain_bytes_per_second": 0, "links": [], "other_links": 0,
                "containers": Vec::from_iter((0..5).map(|it| container(number * 5 + it))),
                "other_containers": 1, "drops": [], "dropped": [], "missed_per_second": 0,
            });
            let report = json!({
                "state": "member", "epoch": 1, "endpoints": 5, "peers": 5, "open": 5, "plain_networks": 0,
                "problems": [], "events": [], "load": {"soft_interrupts_percent": 3}, "traffic": traffic,
            });
            json!({
                "name": format!("node-{number}"), "role": "worker", "availability": "active", "status": "ready",
                "software": "0.5.0", "address": "192.0.2.1", "report": report,
            })
        };
        let time = "2026-01-01T00:00:00Z";
        from_value(json!({
            "node": "node-0", "time": time, "hosts": Vec::from_iter((0..6).map(host)),
            "epoch": {"number": 1, "phase": "stable", "age_seconds": 1, "next_rotation": time},
            "networks": {"plain": [], "egress": [], "hidden": []},
        }))
        .unwrap()
    }

    fn screen(width: u16, height: u16, keys: impl IntoIterator<Item = KeyCode>) -> Vec<String> {
        let (mut view, overview) = (View::default(), overview());
        keys.into_iter().for_each(|key| view.handle_key(key.into()));
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal
            .draw(|frame| draw(frame, &overview, None, &mut view))
            .unwrap();
        let lines = terminal
            .backend()
            .buffer()
            .content
            .chunks(width.max(1).into());
        lines
            .map(|line| line.iter().map(|cell| cell.symbol()).collect())
            .collect()
    }

    /// Returns the numbers of the listed containers.
    fn containers(screen: &[String]) -> Vec<u8> {
        let rows = screen.iter().filter(|it| it.starts_with("shop"));
        rows.map(|it| {
            it.split(' ')
                .next()
                .unwrap()
                .rsplit('-')
                .next()
                .unwrap()
                .parse()
                .unwrap()
        })
        .collect()
    }

    #[test]
    fn screen_of_80_by_24_states_what_it_leaves_out() {
        let screen = screen(80, 24, []);
        assert_eq!(
            containers(&screen),
            Vec::from_iter((20..30).rev()),
            "{screen:#?}"
        );
        assert_eq!(
            screen[22].trim(),
            "Not shown: 26 containers, 2 hosts, NETWORK",
            "{screen:#?}"
        );
        assert!(screen[23].starts_with("q quit") && !screen.concat().contains('\u{1b}'));
    }

    #[test]
    fn keys_sort_filter_and_scroll() {
        let typed = |text: &str| containers(&screen(120, 24, text.chars().map(KeyCode::Char)));
        assert_eq!(typed("r")[..2], [0, 1]);
        assert_eq!(typed("sss")[..2], [0, 1], "most retransmits first");
        assert_eq!(typed("/NODE-1"), [9, 8, 7, 6, 5]);
        assert_eq!(typed("/q"), [0; 0], "q is a letter while typing");
        assert_eq!(
            containers(&screen(120, 24, [KeyCode::End])),
            Vec::from_iter((0..10).rev())
        );
    }

    #[test]
    fn any_terminal_size_can_be_drawn() {
        for (width, height) in [(0, 0), (1, 1), (10, 3), (200, 2), (3, 200), (41, 14)] {
            assert_eq!(screen(width, height, []).len(), usize::from(height));
        }
        assert_eq!(containers(&screen(500, 100, [])).len(), 30);
    }
}
