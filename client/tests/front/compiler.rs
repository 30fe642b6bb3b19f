//! What the compiler says to a user who got something wrong, word for word, and that its advice
//! works.
//!
//! Each `pass_*.rs` is built and run. Each `fail_*.rs` fails with what stands in the `.stderr`
//! beside it: messages, the lines that they point at, notes. After a change on purpose:
//! `OVERWRITE=1 cargo test --workspace --test front -- --ignored`, and read the difference.
//!
//! The programs are built with the libraries that cargo has built for this test.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs};

use serde_json::Value;

use crate::built_libraries::library;

/// Compiles the test programs with `rustc`.
pub(crate) struct Compiler {
    libraries: Vec<(&'static str, PathBuf)>,
    pub(crate) out: tempfile::TempDir,
}

impl Compiler {
    pub(crate) fn new() -> Self {
        let libraries = ["allhands", "anyhow", "serde", "tokio"].map(|name| (name, library(name)));
        Self { libraries: libraries.to_vec(), out: tempfile::tempdir().unwrap() }
    }

    fn build(&self, source: &Path) -> Output {
        self.rustc(source).output().unwrap()
    }

    pub(crate) fn rustc(&self, source: &Path) -> Command {
        let deps = self.libraries[0].1.parent().unwrap();
        let mut rustc = Command::new("rustc");
        rustc.arg(source).args(["--edition=2024", "--error-format=json", "-Cdebuginfo=0"]);
        rustc.arg("--out-dir").arg(self.out.path());
        rustc.arg(format!("-Ldependency={}", deps.display()));
        for (name, library) in &self.libraries {
            rustc.arg(format!("--extern={name}={}", library.display()));
        }
        rustc
    }
}

/// The compiler's messages, without excerpts from our own sources.
pub(crate) fn diagnostics(output: &Output) -> String {
    let mut text = String::new();
    for line in String::from_utf8_lossy(&output.stderr).lines() {
        let Ok(message) = serde_json::from_str::<Value>(line) else { continue };
        // For an error in a constant, rustc gives the location in a separate note.
        let span = &message["spans"][0];
        if message["level"] == "note"
            && span["file_name"].as_str().is_some_and(|file| file.starts_with("tests/ui/"))
        {
            let source = span["text"][0]["text"].as_str().unwrap_or_default().trim();
            writeln!(text, "note: at {}: {source}\n", span["line_start"]).unwrap();
        }
        if message["level"] != "error"
            || message["message"].as_str().unwrap().starts_with("aborting")
        {
            continue;
        }
        writeln!(text, "error: {}", message["message"].as_str().unwrap()).unwrap();
        for span in message["spans"].as_array().unwrap() {
            let file = span["file_name"].as_str().unwrap();
            let line = &span["line_start"];
            if file.starts_with("tests/ui/") {
                let source = span["text"][0]["text"].as_str().unwrap_or_default().trim();
                let label = span["label"].as_str().unwrap_or_default();
                writeln!(text, "  {line}: {source}    {label}").unwrap();
            }
        }
        for child in message["children"].as_array().unwrap() {
            let level = child["level"].as_str().unwrap();
            let note = child["message"].as_str().unwrap();
            if !note.contains("required by a bound") && !note.contains("this error originates") {
                writeln!(text, "  {level}: {note}").unwrap();
            }
        }
        text.push('\n');
    }
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[test]
#[ignore = "slow"]
fn compiler_errors_suggest_fixes_that_work() {
    let compiler = Compiler::new();
    let mut sources: Vec<PathBuf> =
        Path::new("tests/ui").read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    sources.sort();
    let mut wrong = String::new();
    for source in sources {
        let name = source.file_stem().unwrap().to_string_lossy().into_owned();
        let built = compiler.build(&source);
        if name.starts_with("pass") {
            let text = diagnostics(&built);
            assert!(built.status.success(), "{name} should compile:\n{text}");
            let ran = Command::new(compiler.out.path().join(&name)).output().unwrap();
            assert!(
                ran.status.success(),
                "{name} should run successfully: {}",
                String::from_utf8_lossy(&ran.stderr)
            );
            continue;
        }
        assert!(!built.status.success(), "{name} should fail to compile");
        let expected = source.with_extension("stderr");
        let actual = diagnostics(&built);
        if env::var_os("OVERWRITE").is_some() {
            fs::write(&expected, &actual).unwrap();
        } else if fs::read_to_string(&expected).unwrap_or_default() != actual {
            writeln!(wrong, "== {name} fails with\n{actual}").unwrap();
        }
    }
    assert!(wrong.is_empty(), "the compiler's messages should match the recorded ones: {wrong}");
}

#[test]
fn value_that_cannot_travel_gives_one_error_with_its_type_and_the_cure() {
    let source = Path::new("tests/ui/once/cannot_travel.rs");
    let compiler = Compiler::new();
    // The compiler quotes the library's source only from the directory in which that was built.
    let mut rustc = compiler.rustc(&Path::new("client").join(source));
    let built = rustc.current_dir("..").arg("--emit=metadata").output().unwrap();
    let mut errors = Vec::new();
    for line in String::from_utf8_lossy(&built.stderr).lines() {
        let message: Value = serde_json::from_str(line).unwrap();
        let spans = message["spans"].as_array().unwrap();
        let span = spans.iter().find(|span| span["is_primary"] == true);
        if let Some(span) = span.filter(|_| message["level"] == "error") {
            errors.push((span["line_start"].as_u64().unwrap(), message));
        }
    }
    let text = fs::read_to_string(source).unwrap();
    let faults = (1..).zip(text.lines()).skip_while(|(_, line)| *line != "// The faults.");
    let functions = Vec::from_iter(faults.filter(|(_, line)| line.starts_with("fn ")));
    for (start, function) in functions.into_iter().rev() {
        let own = Vec::from_iter(errors.extract_if(.., |(line, _)| *line >= start));
        let shown = String::from_iter(own.iter().map(|(_, it)| it["rendered"].as_str().unwrap()));
        assert_eq!(own.len(), 1, "`{function}` should give one error:\n{shown}");
        assert!(
            own[0].1["message"].as_str().unwrap().contains("Job")
                && shown.contains("derive")
                && shown.contains("serde"),
            "the error should name the type and the cure:\n{shown}"
        );
        for (fault, cure) in [
            ("mapped_file", "Shared::<[u8]>::open"),
            ("long_array", "at most 32 elements"),
            ("fallible_items", "handle the error"),
            ("trait_objects", "PerProcess"),
        ] {
            assert!(!function.contains(fault) || shown.contains(cure), "{shown}");
        }
        for internal in ["iter::source", "iter::captures", "function::", "payload::", "__allhands"]
        {
            assert!(!shown.contains(internal), "the error should not name `{internal}`:\n{shown}");
        }
    }
    assert!(errors.is_empty(), "only the faults should give errors: {errors:?}");
}

#[test]
#[ignore = "slow"]
fn loop_in_a_shared_library_is_refused_with_advice_that_works() {
    let compiler = Compiler::new();
    let out = compiler.out.path();
    let mut library = compiler.rustc(Path::new("tests/ui/library/squares.rs"));
    library.arg("--crate-type=cdylib");
    let mut host = compiler.rustc(Path::new("tests/ui/library/host.rs"));
    host.arg("-L").arg(out);
    for mut rustc in [library, host] {
        let built = rustc.output().unwrap();
        assert!(built.status.success(), "it should compile: {}", diagnostics(&built));
    }
    let ran = Command::new(out.join("host")).env("LD_LIBRARY_PATH", out).output().unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
}

/// Generic code is compiled again after each edit of a user's program, so there should be little of
/// it.
#[test]
fn small_program_generates_little_code() {
    const LINES_MAX: usize = 60_000;
    let compiler = Compiler::new();
    let mut rustc = compiler.rustc(Path::new("tests/ui/pass_small.rs"));
    let built = rustc
        .args(["--emit=llvm-ir", "-Ccodegen-units=1", "-Cno-prepopulate-passes"])
        .output()
        .unwrap();
    assert!(built.status.success(), "the program should compile: {}", diagnostics(&built));
    let lines =
        fs::read_to_string(compiler.out.path().join("pass_small.ll")).unwrap().lines().count();
    assert!(
        lines <= LINES_MAX,
        "{lines} lines of LLVM IR are too many: move code out of generic functions"
    );
}
