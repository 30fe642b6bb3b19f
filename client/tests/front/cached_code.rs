//! Tests which cached results outlive an edit, with a library and its binaries that are compiled
//! again between the starts.

use std::path::Path;
use std::process::Command;

use crate::compiler::{Compiler, diagnostics};

/// The library `features` and its binaries, with a cache of their own.
struct Workspace(Compiler);

/// What a start of a binary has done.
struct Start {
    printed: String,
    /// The names of the functions that have run, in order.
    computed: String,
    notices: String,
}

impl Workspace {
    fn compile(&self, source: &str, arguments: &[&str]) {
        let mut rustc = self.0.rustc(&Path::new("tests/ui/cached").join(source));
        rustc.args(arguments).arg("-L").arg(self.0.out.path());
        let built = rustc.output().unwrap();
        assert!(built.status.success(), "{source} should compile: {}", diagnostics(&built));
    }

    fn compile_library(&self, arguments: &[&str]) {
        self.compile("features.rs", &[&["--crate-type", "lib"], arguments].concat());
    }

    fn compile_binary(&self, arguments: &[&str]) {
        self.compile("program.rs", &[&["--extern=features"], arguments].concat());
    }

    fn start(&self, binary: &str, resume: Option<&str>) -> Start {
        let output = Command::new(self.0.out.path().join(binary))
            .env_remove("ALLHANDS_CLUSTER")
            .env("ALLHANDS_CACHE", self.0.out.path().join("cache"))
            .envs(resume.map(|value| ("ALLHANDS_RESUME", value)))
            .output()
            .unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{said}");

        let mut computed = Vec::from_iter(said.lines().filter_map(|l| l.strip_prefix("computes ")));
        computed.sort_unstable();
        Start {
            printed: String::from_utf8(output.stdout).unwrap().trim().to_owned(),
            computed: computed.join(" "),
            notices: said.lines().filter(|line| line.starts_with("allhands: ")).collect(),
        }
    }
}

impl Start {
    #[track_caller]
    fn expect(self, printed: &str, computed: &str) -> String {
        assert_eq!((&*self.printed, &*self.computed), (printed, computed), "{}", self.notices);
        self.notices
    }
}

#[test]
#[ignore = "slow"]
fn results_belong_to_the_library_or_else_to_the_build() {
    let workspace = Workspace(Compiler::new());
    workspace.compile_library(&[]);
    workspace.compile_binary(&[]);
    let all = "energy generic initialized own promised";
    assert_eq!(workspace.start("program", None).expect("10 10 10 10 7", all), "");
    assert_eq!(workspace.start("program", None).expect("10 10 10 10 7", ""), "");

    // An edit to the binary.
    workspace.compile_binary(&["--cfg=edited"]);
    let said = workspace.start("program", None).expect("10 10 15 15 8", "generic initialized own");
    let notice = "program::own: 1 stored result is not used, since the program has changed";
    assert!(said.contains(notice) && !said.contains("energy"), "{said}");
    assert_eq!(workspace.start("program", None).expect("10 10 15 15 8", ""), "");

    // A second binary.
    workspace.compile_binary(&["--crate-name=second"]);
    workspace.start("second", None).expect("10 10 10 10 7", "generic initialized own");

    // An edit to the library's helper. On request, the newest results of other code are used.
    workspace.compile_library(&["--cfg=fixed"]);
    workspace.compile_binary(&["--crate-name=second", "--cfg=edited"]);
    assert_eq!(workspace.start("second", Some("any-build")).expect("10 10 10 10 7", ""), "");

    let start = workspace.start("second", None);
    let said = start.expect("25 10 15 15 8", "energy generic initialized own");
    let notice = "energy: 1 stored result is not used, since its library has been compiled again";
    assert!(said.contains(notice) && said.contains("ALLHANDS_RESUME=any-build"), "{said}");

    // The code's own results come before those of other code.
    workspace.start("second", Some("any-build")).expect("25 10 15 15 8", "");
}
