//! Tests of the commands that a line gives.

use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;

use super::*;

fn line(words: &[&str]) -> anyhow::Result<Line> {
    Line::parse(&LineArgs::try_from_words(words)?)
}

fn texts(words: &[&str]) -> Vec<String> {
    let commands = line(words).unwrap().into_commands().unwrap();
    let total = commands.total();
    let texts =
        Vec::from_iter(commands.map(|command| String::from_utf8(command.unwrap().text).unwrap()));
    assert_eq!(total, Some(texts.len() as u64), "{words:?}");
    texts
}

/// Spaces separate the words, and `_` is a space within one.
fn check(cases: &[(&str, &[&str])]) {
    for (line, expected) in cases {
        let words = Vec::from_iter(line.split(' ').map(|word| word.replace('_', " ")));
        assert_eq!(texts(&Vec::from_iter(words.iter().map(String::as_str))), *expected, "{line}");
    }
}

#[test]
fn sources_multiply_or_pair() {
    check(&[
        ("e ::: a b ::: 1 2", &["e a 1", "e a 2", "e b 1", "e b 2"]),
        ("e ::: a b ::: 1 2 :::+ x y z", &["e a 1 x", "e a 2 y", "e b 1 x", "e b 2 y"]),
        ("e ::: a b :::", &["e a ''", "e b ''"]),
        ("e ::: a b :::+", &["e a ''"]),
        ("--link e ::: a b c ::: 1 2", &["e a 1", "e b 2", "e c 1"]),
        ("--link e ::: a ::: 1 2", &["e a 1", "e a 2"]),
        ("-r e ::: a _ b", &["e a", "e b"]),
        ("e ::: :::", &[]),
        ("e ::: a\nb", &["e a", "e b"]),
        ("-0 e ::: a\nb", &["e 'a\nb'"]),
    ]);
}

#[test]
fn values_replace_or_follow() {
    check(&[
        ("e {2} {-2/.} x{}y {3} {#} ::: d/a.b ::: c_d", &["e 'c d' a xd/a.b 'c d'y  1"]),
        ("e ::: a;b", &["e 'a;b'"]),
        ("e {#} ::: a b", &["e 1", "e 2"]),
        ("awk '{print_$1}' ${A} ::: a", &["awk '{print $1}' ${A} a"]),
        ("::: a_b ::: c", &["a b c"]),
        ("./{} {} ::: a_b", &["./a b a b"]),
        ("A={} e ::: a_b", &["A='a b' e"]),
        ("-q e a;b x_{} ::: it's", &[r#"e 'a;b' 'x it'"'"'s'"#]),
        ("-N2 e x{}y {2} ::: a b c", &["e xay xby b", "e xcy "]),
        ("-qN2 e x_{}y ::: a b", &["e 'x ay' by"]),
        ("-qN0 e ::: a", &["e"]),
        ("-N0 e x{} ::: a b", &["e x", "e x"]),
        ("-C, e {2} {1} ::: a_,b", &["e b a"]),
        ("-n2 e x{}y {2} ::: a b c", &["e xa by b", "e xcy "]),
        ("--header : e {b.} {a} {_c} ::: a\tb 1\t2.x", &["e 2 1 { c}"]),
        ("--header : e {a}{b} ::: a 1 2 ::: b 3", &["e 13", "e 23"]),
    ]);
}

#[test]
fn quotes_around_one_word_keep_a_value_as_text() {
    check(&[
        (r#"e "o/{.}.png" '{}' ::: $a_b.x"#, &[r#"e "o/\$a b.png" '$a b.x'"#]),
        (r#"sh -c "wc_{}" > "{}" ::: a_b"#, &[r#"sh -c "wc 'a b'" > "a b""#]),
        (r#"-N2 e "{}" ::: a_b c"#, &[r#"e "a b" "c""#]),
        (r#"e `f "{}" {}` ::: a_\b"#, &[r#"e `f "a \\\\b" 'a \\b'`"#]),
        // Here the quotes may not be what they seem.
        (r#"e "x_{1}" "{2}" ::: " ::: a;b"#, &[r#"e "x '"'" "'a;b'""#]),
        (r#"-N2 e "x_y""{}" ::: a;b c"#, &[r#"e "x y""'a;b'" y""c""#]),
    ]);
}

fn refusal(words: &[&str]) -> String {
    let commands = line(words).and_then(Line::into_commands);
    format!("{:#}", commands.and_then(Iterator::collect::<anyhow::Result<Vec<_>>>).unwrap_err())
}

#[test]
fn value_with_an_operator_is_refused_in_quotes() {
    for value in ["a;b", "a&b", "a|b", "a>b", "$(b)", "`b`", "${a@P}"] {
        for command in [r#"make V="{}""#, "wc '{}'", r#"echo `basename "{}"`"#] {
            assert!(refusal(&[command, ":::", value]).contains("drop the quotes"), "{value}");
        }
    }
}

#[test]
fn table_gives_the_right_commands_or_names_its_row() {
    let table = "city,rate\n\"Paris, \"\"TX\"\"\",1\n\n,\n\"a\n\nb\",2";
    let words = |flag, table| [flag, "--header", ":", "e {city} {rate}", ":::", table];
    assert_eq!(texts(&words("--csv", table)), [r#"e 'Paris, "TX"' 1"#, "e 'a\n\nb' 2"]);

    for (flag, table, why) in [
        ("-C,", table, "row 2 of the values after `:::`: the cell `\"Paris`"),
        ("-C,", "city,rate\n\na,0,5", "row 3 of the values after `:::`: it has 3 columns"),
        ("--csv", "city,rate\n\"a,1\nb,2", "row 2 of the values after `:::`: a quote is never"),
        ("--csv", "city;rate\na;1", "`{city}` names no column"),
    ] {
        let refusal = refusal(&words(flag, table));
        assert!(refusal.contains(why), "{refusal}");
    }
    assert!(refusal(&["--csv", "e {2}", ":::", "a;1"]).contains("--colsep"));
}

#[test]
fn shuffled_line_has_each_command_once() {
    let values = Vec::from_iter((10..60).map(|number| number.to_string()));
    let words =
        Vec::from_iter(["--shuf", ":::"].into_iter().chain(values.iter().map(|it| &it[..])));
    let mut shuffled = texts(&words);
    assert_ne!(shuffled, values);
    shuffled.sort();
    assert_eq!(shuffled, values);
}

#[test]
fn too_many_combinations_to_shuffle_are_refused() {
    let source = [":::", "0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let words = [&["--shuf"][..], &source.repeat(12)].concat();
    assert!(refusal(&words).contains("ten million"));
}

#[test]
fn long_command_is_refused_with_its_limit() {
    assert_eq!(texts(&[":::", &"a".repeat(COMMAND_BYTES_MAX)]).len(), 1);
    assert!(refusal(&["e", ":::", &"a".repeat(COMMAND_BYTES_MAX)]).contains("128 KiB"));
}

#[test]
fn files_come_in_the_order_of_the_line() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("list");
    fs::write(&path, "a\nb").unwrap();
    let path = path.to_str().unwrap();
    assert_eq!(texts(&["-a", path, "e", ":::", "1"]), ["e a 1", "e b 1"]);
    assert_eq!(texts(&["e", ":::", "1", "2", "3", "::::+", path]), ["e 1 a", "e 2 b"]);
    assert_eq!(texts(&["e", "::::", path, path]).len(), 4);
    let error = line(&["e", "::::", "/no/list"]).unwrap().into_commands().unwrap_err();
    assert!(error.to_string().contains("/no/list"));
}

#[test]
fn pipe_is_read_as_it_comes() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let path = format!("/dev/fd/{}", reader.as_raw_fd());
    let mut commands = line(&["e", "::::", &path, ":::", "x"]).unwrap().into_commands().unwrap();
    assert_eq!(commands.total(), None);
    for number in 1..3 {
        let before = Instant::now();
        writer.write_all(b"a b\n").unwrap();
        let command = commands.next().unwrap().unwrap();
        assert_eq!((command.number, &command.tag[..]), (number, &b"a b x"[..]));
        assert!(command.read_at >= before);
    }
}

#[test]
fn line_describes_itself() {
    for (words, text, reads_standard_input) in [
        (&[][..], "", true),
        (&["a", "{} | b", ":::", "x"], "a {} | b", false),
        (&["-q", "a", "b; c", "::::", "-"], "a 'b; c'", true),
    ] {
        let line = line(words).unwrap();
        assert_eq!(line.pattern_text(), text.as_bytes());
        assert_eq!(line.reads_standard_input(), reads_standard_input);
    }
    assert!(line(&["e", "{%}"]).is_err());
    assert!(line(&["e", "::::", "-", "-"]).is_err());
}
