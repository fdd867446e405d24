//! Columns of text.

use std::fmt::Write as _;

use overlay_core::text::visible;

/// A longer cell pushes the rest of its own row aside, and widens no other.
const WIDEST: usize = 512;

/// What a cell says of a value that there may not be.
pub fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "–".into(), |value| value.to_string())
}

/// A line for the head and for each row, whatever others have written in them: columns are as wide as their widest cell,
/// or `least`.
fn lines<const N: usize>(
    head: [&str; N],
    rows: &[[String; N]],
    least: usize,
    indent: &str,
    gap: &str,
) -> String {
    let cell = |cell: &String| visible::escape_line(cell).into_owned();
    let rows: Vec<[String; N]> = std::iter::once(&head.map(str::to_owned))
        .chain(rows)
        .map(|row| row.each_ref().map(cell))
        .collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.fold(least, usize::max).min(WIDEST)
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

/// Rows under a title and a head.
pub fn render<const N: usize>(title: &str, head: [&str; N], rows: &[[String; N]]) -> String {
    let rows = match rows {
        [] => "  none\n".to_owned(),
        rows => lines(head, rows, 0, "  ", "  "),
    };
    format!("{title}\n{rows}\n")
}

/// Columns as docker prints them: a head also without rows, at least ten characters wide, three
/// spaces apart.
pub fn columns<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    lines(head, rows, 7, "", "   ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["a".to_owned(), "bbb".to_owned()]];
        assert_eq!(
            render("T", ["long", "b"], &rows),
            "T\n  long  b\n  a     bbb\n\n"
        );
        assert_eq!(render("T", ["a"], &[]), "T\n  none\n\n");
    }

    #[test]
    fn what_others_have_written_stays_in_its_cell() {
        let rows = [["a\nb\u{1b}[2J".to_owned(), "c".to_owned()]];
        for text in [render("T", ["A", "B"], &rows), columns(["A", "B"], &rows)] {
            assert!(text.contains(r"a\u000ab\u001b[2J"), "{text}");
        }
    }

    #[test]
    fn a_cell_of_any_length_is_printed() {
        let rows = [["a".repeat(100_000), "b".to_owned()]];
        assert!(columns(["A", "B"], &rows).len() < 101_000);
    }

    #[test]
    fn columns_have_a_head_without_rows() {
        assert_eq!(columns(["NAME", "VNI"], &[]), "NAME      VNI\n");
        let rows = [["a-long-name".to_owned(), "4097".to_owned()]];
        assert_eq!(
            columns(["NAME", "VNI"], &rows),
            "NAME          VNI\na-long-name   4097\n"
        );
    }
}
