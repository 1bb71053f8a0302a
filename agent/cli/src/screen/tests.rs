use super::*;

const NARROW: Screen = Screen { width: 40, has_colours: false };

#[test]
fn no_color_and_dumb_terminals_have_no_colours() {
    let has_colours = |no_color: Option<&str>, term: &str| {
        Screen::new(80, no_color.map(OsStr::new), Some(OsStr::new(term))).has_colours
    };
    assert!(has_colours(None, "xterm") && has_colours(Some(""), "xterm"));
    assert!(!has_colours(Some("1"), "xterm") && !has_colours(None, "dumb"));
}

#[test]
fn width_follows_the_window_up_to_100_columns() {
    assert_eq!([0, 10, 80, 200].map(|columns| Screen::new(columns, None, None).width), [100, 40, 80, 100]);
}

#[test]
fn wrapped_error_has_its_fix_on_a_separate_line() {
    let error = "weave: cannot reach the agent at its socket in time: run `systemctl start weave`";
    let expected = "weave: cannot reach the agent at its\n  socket in time:\n  run `systemctl start weave`\n";
    assert_eq!(NARROW.message(error), expected);
    assert_eq!(NARROW.message("weave: it failed: retry"), "weave: it failed: retry\n");
}

#[test]
fn commands_are_not_wrapped() {
    assert_eq!(wrap("run `weave status ipam` now", 10), ["run", "`weave status ipam`", "now"]);
    assert_eq!(wrap("one ` two three", 5), ["one `", "two", "three"]);
}

#[test]
fn wide_table_wraps_its_widest_column() {
    let mut table = Table::default();
    table.row(["node1", "a reason that is too long for a single line", "yes"].map(str::to_owned));
    let expected = "node1  a reason that is too long     yes\n       for a single line\n";
    assert_eq!(NARROW.plain_table(&table), expected);
}

#[test]
fn wide_characters_take_two_columns() {
    let rows = [["東京", "a"], ["paris", "b"]].map(|row| row.map(Cell::plain).to_vec());
    assert_eq!(NARROW.table(&rows), "東京   a\nparis  b\n");
}

#[test]
fn paragraph_continues_below_its_coloured_label() {
    let screen = Screen { has_colours: true, ..NARROW };
    let text = screen.paragraph("Error:", Tone::Bad, "the first line has forty columns, and no-more");
    assert_eq!(text, "\x1b[31mError:\x1b[0m the first line has forty columns,\n  and no-more\n");
}

#[test]
fn colours_take_no_room() {
    let rows = [vec![Cell::new("up", Tone::Good), Cell::plain("a")], vec![Cell::plain("down")]];
    let text = Screen { has_colours: true, ..NARROW }.table(&rows);
    assert_eq!(text, "\x1b[32mup\x1b[0m    a\ndown\n");
    assert_eq!(Vec::from_iter(text.lines().map(display_width)), [7, 4]);
}

#[test]
fn escape_sequences_in_texts_do_not_pass() {
    let text = "a\x1b[2Jb";
    assert_eq!(NARROW.message(text), "a?[2Jb\n");
    assert_eq!(NARROW.table(&[vec![Cell::plain(text)]]), "a?[2Jb\n");
    assert_eq!(NARROW.problem(Severity::Error, text, Some(text)), "Error: a?[2Jb\n  Fix: a?[2Jb\n");
}
