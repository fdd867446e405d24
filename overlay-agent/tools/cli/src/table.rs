//! Renders text tables with aligned columns.

use std::fmt::{Display, Write as _};

use overlay_primitives::text::visible;

/// Maximum column width in characters. A longer cell shifts the rest of its own row, but does not
/// widen the other rows.
const MAX_COLUMN_WIDTH: usize = 512;

/// Formats an optional value for a table cell, with a dash for `None`.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "–".into(), |value| value.to_string())
}

pub fn dash_if_empty(text: String) -> String {
    or_dash(Some(text).filter(|it| !it.is_empty()))
}

/// Renders the header and each row as one line, escaping control characters in the cells. Each
/// column is as wide as its widest cell, and at least `min_width`.
fn align_rows<const N: usize>(
    headers: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    min_width: usize,
    indent: &str,
    gap: &str,
) -> String {
    let cell = |cell: String| visible::escape_line(&cell).into_owned();
    let rows = std::iter::once(headers.map(str::to_owned)).chain(rows);
    let rows = Vec::from_iter(rows.map(|row| row.map(cell)));
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.fold(min_width, usize::max).min(MAX_COLUMN_WIDTH)
    });
    let mut text = String::new();
    for row in &rows {
        let mut line = indent.to_owned();
        for (cell, width) in row.iter().zip(widths) {
            let _ = write!(line, "{cell:<width$}{gap}");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Renders an indented table under a title. An empty table is shown as `none`.
pub fn render_titled<const N: usize>(
    title: &str,
    headers: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut rows = rows.into_iter().peekable();
    let rows = match rows.peek() {
        None => "  none\n".to_owned(),
        Some(_) => align_rows(headers, rows, 0, "  ", "  "),
    };
    format!("{title}\n{rows}\n")
}

/// Renders a table in the style of the Docker CLI. Columns are three spaces apart and at least ten
/// characters wide including that gap. The header is printed even if there are no rows.
pub fn render_columns<const N: usize>(
    headers: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    align_rows(headers, rows, 7, "", "   ")
}

/// Renders one `Name: value` line, with the value at column `width`.
pub fn render_field(width: usize, name: &str, value: impl Display) -> String {
    let line = format!("{:<width$}{value}", format!("{name}:"));
    format!("{}\n", line.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["a".to_owned(), "bbb".to_owned()]];
        assert_eq!(
            render_titled("T", ["long", "b"], rows),
            "T\n  long  b\n  a     bbb\n\n"
        );
        assert_eq!(render_titled("T", ["a"], []), "T\n  none\n\n");
    }

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let rows = [["a\nb\u{1b}[2J".to_owned(), "c".to_owned()]];
        for text in [
            render_titled("T", ["A", "B"], rows.clone()),
            render_columns(["A", "B"], rows),
        ] {
            assert!(text.contains(r"a\u000ab\u001b[2J"), "{text}");
        }
    }

    #[test]
    fn oversized_cell_does_not_widen_other_rows() {
        let rows = [["a".repeat(100_000), "b".to_owned()]];
        assert!(render_columns(["A", "B"], rows).len() < 101_000);
    }

    #[test]
    fn empty_table_prints_its_header() {
        assert_eq!(render_columns(["NAME", "VNI"], []), "NAME      VNI\n");
        let rows = [["a-long-name".to_owned(), "4097".to_owned()]];
        assert_eq!(
            render_columns(["NAME", "VNI"], rows),
            "NAME          VNI\na-long-name   4097\n"
        );
    }
}
