//! `allhands parallel` on workers that see nothing of the laptop.

use std::fs;
use std::process::{Command, Stdio};

use crate::drivers::{User, assert_refused};
use crate::laptop::with_both_kinds_of_workers;
use crate::support::{Dev, eventually, kill_9, output, run, shell};

/// Shell text that writes the process id of its worker to the gate `worker`.
const NAME_WORKER: &str =
    r#"cut -d' ' -f4 /proc/$PPID/stat >"$GATES/new"; mv "$GATES/new" "$GATES/worker""#;

const WAIT: &str = r#"until [ -e "$GATES/open" ]; do sleep 0.05; done"#;

fn script(user: &User<'_>, text: &str) -> Command {
    let mut command = user.project.enter(shell(text));
    command.env("GATES", user.gates.path()).env("ALLHANDS_ENV", "GATES");
    command
}

pub(crate) fn commands_get_their_files_functions_and_tools_and_failed_ones_return_theirs() {
    let line = r#"
        mkdir lib out; echo 'int solve() { return 7; }' | cc -xc - -shared -fPIC -o lib/libsolve.so
        echo 'int solve(); int main() { return solve(); }' >sim.c
        cc sim.c -Llib -lsolve -Wl,-rpath,'$ORIGIN/lib' -o sim
        f() { cat "$1" >"out/$2"; echo "$MODE" >&2; ./sim; }; export -f f; export MODE=fast
        parallel -k --share . --env MODE 'f in.txt {} 2>{}.log; echo $?; false' ::: a 'b c'
        echo $?; cat out/* *.log
        parallel './sim; echo {} $?' ::: unshared"#;
    with_both_kinds_of_workers(|dev, _| {
        let (_, out, errors) = run(&mut script(&User::new(dev), line));
        assert_eq!(out, "7\n7\n2\ninputinputfast\nfast\nunshared 7\n", "{errors}");
        assert!(errors.contains("Use `allhands parallel --share .`"), "{errors}");
    });
}

pub(crate) fn command_returns_the_files_beside_a_link_and_those_written_after_its_shell() {
    let line = r#"
        parallel --share . 'seq 300000 > >(sort -rn | gzip >{}.gz)' ::: a; zcat a.gz | wc -l
        parallel --share . 'echo kept >{}; ln -s {} link; echo printed' ::: b; echo $?; cat b
        mkdir p q; parallel --share . 'cd {} && echo {} >>log' ::: p q; cat p/log q/log"#;
    with_both_kinds_of_workers(|dev, _| {
        let (_, out, errors) = run(&mut script(&User::new(dev), line));
        assert_eq!(out, "300000\nprinted\n1\nkept\np\nq\n", "{errors}");
        assert!(errors.contains("link cannot come back"), "{errors}");
    });
}

pub(crate) fn command_sees_the_folder_as_of_its_line() {
    let line = r#"
        for n in 1 2 3; do
            echo "text $n" >in.txt; echo $n; until [ -e $n ]; do sleep 0.01; done
        done | parallel --share . --joblog log 'tee {} <in.txt' >all; cat all"#;
    with_both_kinds_of_workers(|dev, _| {
        let (_, out, errors) = run(&mut script(&User::new(dev), line));
        assert_eq!((&*out, &*errors), ("text 1\ntext 2\ntext 3\n", ""));
    });
}

pub(crate) fn what_cannot_work_on_a_cluster_is_said_once_with_its_cure() {
    with_both_kinds_of_workers(|dev, _| {
        let user = User::new(dev);
        for (line, cure) in [
            ("export A=1; parallel 'echo $A' ::: 1 2", "add `--env A`"),
            ("f() { echo $A; }; export -f f; export A=1; parallel f ::: 1", "add `--env A`"),
            ("export A=1; parallel '[ {} ] || A=2; echo $A' ::: 1", "add `--env A`"),
            ("seq 2 | parallel --share . 'echo {} >>all' || [ -e all ] || exit 255", "redirect"),
            ("mkdir bin; :>bin/activate; parallel '. bin/activate; a' ::: 1", "activate it before"),
            // The tasks' `PATH` lacks `/usr/sbin`.
            ("seq 1000 | PATH=/usr/sbin:/usr/bin parallel chroot", "`--tool chroot`"),
        ] {
            let (code, out, errors) = run(&mut script(&user, line));
            assert_eq!((code, &*out, errors.lines().count()), (Some(255), "", 1), "{errors}");
            assert!(errors.contains(cure), "{errors}");
        }
        for appended in ["same", "$1"] {
            let line = format!(
                "echo 'echo {appended} >>all' >add.sh; rm -f all
                 parallel --share . bash add.sh ::: 1 2"
            );
            let (_, _, errors) = run(&mut script(&user, &line));
            assert!(errors.contains("redirect the output"), "{errors}");
        }
        let mut piped = user.allhands(&["run", "allhands", "parallel", "echo"]);
        assert_refused(&mut piped, "name that after `::::`");
        let mut piped = script(&user, r#""$ALLHANDS" run allhands parallel echo :::: <(seq 2)"#);
        assert_refused(&mut piped, "put the values into a file");
    });
}

pub(crate) fn command_runs_again_if_its_file_is_missing() {
    let line = "line() { parallel -k --share . --joblog log --resume 'echo {} | tee {}' ::: $*; }
        line a b c; rm b; line c b a d; line a b c d";
    with_both_kinds_of_workers(|dev, _| {
        assert_eq!(output(&mut script(&User::new(dev), line)), "a\nb\nc\nb\nd\n");
    });
}

pub(crate) fn each_output_comes_once_although_a_worker_and_the_leader_are_killed() {
    for kind in ["--apart", "--copy-files"] {
        let flags = ["--workers", "3", "--slots", "1", kind];
        let flags = if kind == "--apart" { &flags[..4] } else { &flags };
        let Some(dev) = Dev::start_hidden(flags) else { return };
        let user = User::new(&dev);
        let line = format!(
            r#"f() {{
                echo $1 >out.$1; seq $(($1 * 20000))
                if [ $1 -gt 4 ]; then {NAME_WORKER}; {WAIT}; fi
            }}; export -f f
            seq 12 | parallel -k --share . --joblog log 'f {{}}' >all
            cat out.? out.?? | xargs; for n in $(seq 12); do seq $((n * 20000)); done | cmp - all"#
        )
        .replace("/new", "/new$1");
        let running = script(&user, &line).stdout(Stdio::piped()).spawn().unwrap();
        kill_9(user.take_pid("worker"));
        kill_9(dev.pid(&format!("coordinator-{}", dev.leader().unwrap())));
        user.open_gate();
        let ended = running.wait_with_output().unwrap();
        assert!(ended.status.success());
        assert_eq!(String::from_utf8(ended.stdout).unwrap(), "1 2 3 4 5 6 7 8 9 10 11 12\n");
        assert_eq!(user.read("log").lines().count(), 13);
    }
}

pub(crate) fn line_under_run_goes_on_from_its_log_and_skips_no_lost_file() {
    let Some(dev) = Dev::start_hidden(&["--workers", "3", "--slots", "2"]) else { return };
    let user = User::new(&dev);
    // Only `kept/` is among the checkpoints, and the old `lost/b` is sent again.
    let line = format!(
        r#"mkdir kept lost bin; echo old >lost/b
        printf '#!/bin/sh\necho "$1" >>"$GATES/runs"; echo new >"$1"' >bin/make-one; chmod +x bin/*
        f() {{ make-one "$1"; [ "$1" != kept/last ] || {WAIT}; }}; export -f f
        PATH=$PWD/bin:$PATH "$ALLHANDS" run --detach --share . --save-every 1s --checkpoints log \
            --checkpoints kept allhands parallel -j1 --joblog log --resume f \
            ::: kept/a lost/b kept/last"#
    );
    let job = output(&mut script(&user, &line)).trim().to_owned();
    let runs = || fs::read_to_string(user.gates.path().join("runs")).unwrap_or_default();
    eventually("the last command runs", || runs().contains("last").then_some(()));
    // Each look is a save. The second begins after the log has both lines.
    let look = || output(&mut user.allhands(&["collect", "--now", "--into", "../peek", &job]));
    eventually("the log has two commands", || {
        look();
        let log = fs::read_to_string(user.project.directory.join("../peek/log")).ok()?;
        (log.lines().count() == 3).then_some(())
    });
    look();
    let programs = user.jobs();
    let worker = programs.iter().find_map(|job| job["run"]["worker"].as_str()).unwrap();
    kill_9(dev.pid(worker));
    user.open_gate();
    output(&mut user.allhands(&["collect", &job]));
    assert_eq!(["kept/a", "lost/b", "kept/last"].map(|name| user.read(name)), ["new\n"; 3]);
    assert_eq!(["kept/a", "lost/b"].map(|name| runs().matches(name).count()), [1, 2], "{}", runs());
}
