//! Tests of what is found in shell text.

use std::ffi::OsStr;

use super::files::{Mention, mentions};
use super::*;

fn check(cases: &[(&str, &str)], list: impl Fn(Scan) -> Vec<OsString>) {
    for (text, expected) in cases {
        assert_eq!(list(scan(text.as_bytes())).join(OsStr::new(" ")), *expected, "{text}");
    }
}

#[test]
fn commands_are_found_in_command_position() {
    let cases = [
        ("a x; b | c && d || e & f\ng |& a", "a b c d e f g"),
        ("(a; { b; }) ; ! c $(d `e`) \"$(f ')')\" <(g)", "a b e d f g c"),
        ("if a; then b; elif [ -f x ]; then c; else d; fi", "a b c d"),
        ("for x in y z; do a; done; while b; do :; done < in", "a b"),
        ("for ((i = 0; i < 3; i++)) do a; done", "a"),
        ("case $1 in x|y) a;; (z) b ;; *) c; esac; d", "a b c d"),
        ("x=$(case y in y) a;; esac); b", "a b"),
        ("[[ -f x && ( y < z ) ]] && a", "a"),
        ("A=1 B=(x y) 2>err >out ./a 2>&1 x", "./a"),
        ("time env -u X A=1 nice -n 5 timeout -s KILL 5 a x", "env nice timeout a"),
        ("exec stdbuf -oL nohup a | xargs -I {} -n1 b {}", "stdbuf nohup a xargs b"),
        ("/usr/bin/time -f %e a; time -p b", "/usr/bin/time a b"),
        ("command -v a; which b; command c; type d", "which c"),
        ("bash -euo pipefail -c 'a | b' x; sh -c \"c $X; $Y\"", "bash a b sh c"),
        ("$A x; $A/b; ~me/b; c*; {} x; ./{1}; \"{}\"; 'd e'; \\f", "d e f"),
        ("~/a; $HOME/b; \"${HOME}/c\"; $PWD/d; x$HOME/e", "~/a ~/b ~/c ./d"),
        ("eval 'a | b' x; find . -exec c {} \\; -execdir nice d {} +", "a b find c nice d"),
        ("echo a; cd b # ; c\nprintf 'd; e'", ""),
        ("cat <<E\nnot $(a)\nE\nb <<-'E'\n$(c)\n\tE\nd", "a cat b d"),
        ("f() { a; }; function g { b; }; f; g", "a b"),
        ("() {  local x=$1;\n a \"$x\" \\\n y\n}", "a"),
    ];
    check(&cases, |scan| scan.commands);
}

#[test]
fn scripts_of_shells_are_found() {
    let cases = [
        ("bash -e a.sh x; sh ./b.sh; . c.sh; source d.sh", "a.sh ./b.sh c.sh d.sh"),
        ("bash {}; bash -c a; bash -s x; python3 b.py", ""),
    ];
    check(&cases, |scan| scan.scripts);
}

#[test]
fn variables_count_unless_assigned_first() {
    let cases = [
        ("a $A \"${B:-$C}\" '$D' \\$E ${#F} $1 $$ $? $A", "A B C F"),
        ("A=1; a $A; B=$B:x; C=1 a $C", "B C"),
        ("for A in x; do read -r B; local C D=1; a $A $B $C $D; done", ""),
        ("A=1 a; [ x ] && B=1; (C=1); D=1 || a; a $A $B $C $D", "A B C"),
        ("if a; then A=1; a $A; B=1; else a $B; fi; while a; do C=1; done; a $C", "B C"),
        ("a && A=1 &&\n a $A\n a && B=1 || a $B", "B"),
        ("A=1; case x in a) B=1;; b) a $A $B; C=1; esac; a $A $C", "B C"),
        ("export A B=1; a $A $B", "A"),
        ("A=1 sh -c 'B=1; a $A $B $C'; a $B", "C B"),
        ("a $((A + 0x1f)); ((B = 1)); a $B", "A"),
        ("awk '{print $A}' <<E\n'$B'\nE", "B"),
    ];
    check(&cases, |scan| scan.variables.into_iter().map(OsString::from).collect());
}

fn check_mentions(cases: &[(&str, &str)], keep: impl Fn(Mention) -> Option<Vec<u8>>) {
    let bodies = |name: &[u8]| (name == b"f").then_some(&b"() { f; cat ../in >>log\n}"[..]);
    for (text, expected) in cases {
        let found =
            Vec::from_iter(mentions(text.as_bytes(), &bodies).into_iter().filter_map(&keep));
        assert_eq!(String::from_utf8_lossy(&found.join(&b' ')), *expected, "{text}");
    }
}

#[test]
fn appended_files_are_found() {
    let cases = [
        ("x >>a 2>> 'b' &>>c > d", "a b c"),
        ("x | tee -a a b | tee c | tee --append d", "a b d"),
        ("x >> \"$A\" '>> b'", ""),
        ("x >> a; cd p && x >> b >> /c >> ~/d", "a p/b /c ~/d"),
        ("sh -c 'x >> a'; { x; } >> b; f", "a b log"),
    ];
    check_mentions(&cases, |mention| match mention {
        Mention::Appended(path) => Some(path),
        Mention::Path(_) | Mention::Pattern(_) | Mention::Tested(_) => None,
    });
}

#[test]
fn only_words_that_may_be_opened_stand_for_files() {
    let cases = [
        ("cat '../a b' -n --in=c <d >e <<<g", "d e ../a b c"),
        ("echo ../a $(basename ../b); printf %s ../c; nice ./d", "./d"),
        ("echo ../a | xargs cat", "../a"),
        ("cat $(dirname ../a/b)/c", "../a/b"),
        ("grep -v /a b; sed -e /c/d e; awk -F / /g/ h; grep -f i j", "b e / h i j"),
        ("cd a; cat ../b; cd $C; cat d /e", "a a/../b /e"),
        ("(cd a); cat b", "a"),
        ("cat ../a/$B ~/c $D/e; echo ../*.csv '*'", "../a ~/c ../*.csv"),
        ("python3 -c 'import a; open(\"../b\")'; bash -c 'echo c; cat d'; f", "../b d log ../in"),
    ];
    check_mentions(&cases, |mention| match mention {
        Mention::Path(path) | Mention::Pattern(path) => Some(path),
        Mention::Appended(_) | Mention::Tested(_) => None,
    });
}

#[test]
fn any_text_is_read_to_its_end() {
    for piece in ["(", "$(", "${", "$((", "\"$(", "a=(", "<(", "`\\`", "<<E\n$(", "case "] {
        scan(piece.repeat(2000).as_bytes());
        mentions(piece.repeat(2000).as_bytes(), &|_| None);
    }
    let pieces = b"a1 \n;&|<>()'\"`$\\{}=#-";
    for number in 0..pieces.len().pow(3) {
        scan(&[0, 1, 2].map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]));
    }
}
