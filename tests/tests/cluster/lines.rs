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

/// Runs `line` with no setting. Only the workers that relocate files need one, since they copy.
fn on_both_kinds_of_workers(line: &str, check: impl Fn(&str, &str)) {
    with_both_kinds_of_workers(|dev, relocates| {
        let (out, errors) = run_line(dev, relocates, line);
        check(&out, &errors);
    });
}

/// Returns the output and the errors.
fn run_line(dev: &Dev, relocates: bool, line: &str) -> (String, String) {
    let user = User::new(dev);
    let share = relocates.then_some(("ALLHANDS_SHARE", "."));
    let (_, out, errors) = run(script(&user, line).envs(share));
    (out, errors)
}

pub(crate) fn commands_get_their_files_functions_and_tools_and_failed_ones_return_theirs() {
    let line = r#"
        mkdir lib out; echo 'int solve() { return 7; }' | cc -xc - -shared -fPIC -o lib/libsolve.so
        echo 'int solve(); int main() { return solve(); }' >sim.c
        cc sim.c -Llib -lsolve -Wl,-rpath,'$ORIGIN/lib' -o sim
        f() { cat "$1" >"out/$2"; echo "$MODE" >&2; ./sim; }; export -f f; export MODE=fast
        parallel -k --env MODE 'f in.txt {} 2>{}.log; echo $?; false' ::: a 'b c'
        echo $?; cat out/* *.log
        ALLHANDS_SHARE= parallel './sim; echo {} $?' ::: unshared
        env -u ALLHANDS_SHARE "$ALLHANDS" parallel --share= cat ::: in.txt"#;
    on_both_kinds_of_workers(line, |out, errors| {
        assert_eq!(out, "7\n7\n2\ninputinputfast\nfast\nunshared 7\n", "{errors}");
        assert!(errors.contains("Use `allhands parallel --share .`"), "{errors}");
    });
}

pub(crate) fn commands_get_what_the_loader_finds_and_scripts_the_activated_environment() {
    let Some(dev) = Dev::start_hidden(&["--coordinators", "1", "--workers", "1"]) else { return };
    let line = r#"set -e; mkdir lib real
        library() { echo "$1" | cc -xc - -shared -fPIC "${@:2}"; }
        program() { echo 'int f(); int main() { return f(); }' | cc -xc - -xnone -Llib "$@"; }
        library 'int g() { return 0; }' -o lib/libutil.so
        library 'int g(); int f() { return g(); }' -o real/libf.so -Llib -lutil -Wl,-rpath,'$ORIGIN'
        ln -s ../real/libf.so lib; ln -s "$(ls /lib*/ld-linux*.so.? | tail -1)" lib/ld.so
        program -o linked -lf -Wl,-rpath-link,lib,-rpath,'$ORIGIN/lib'
        program -o relative lib/libf.so -Wl,-rpath-link,lib,-I,"$PWD/lib/ld.so"
        parallel --share= ::: ./linked ./relative

        mkdir -p env/bin env/conda-meta; cp "$(command -v rev)" env/bin/turn
        echo 'echo $1 | turn' >step.sh
        CONDA_PREFIX=$PWD/env PATH=$PWD/env/bin:$PATH parallel --share= bash step.sh ::: abc"#;
    assert_eq!(output(&mut script(&User::new(&dev), line)), "cba\n");
}

pub(crate) fn history_has_the_commands_that_fail_with_large_files_or_by_overlapping() {
    let line = r#"
        last() {
            until shown=$("$ALLHANDS" job $1); [[ $shown == *took* ]]; do sleep 0.1; done
            grep -e ^tasks -e '^first error' <<<"$shown"
        }
        parallel 'head -c 3000000 /dev/urandom >part; echo half done >&2; exit {}' ::: 4; last 0
        wc -c <part; echo 0 >sum
        parallel 'n=$(cat sum); echo $((n + {})) >sum' ::: 1 2; last 1"#;
    for flag in [None, Some("--relocate")] {
        // The numbers of the jobs are known only on a new cluster.
        let flags = ["--coordinators=1", "--workers=2", "--slots=1"].into_iter().chain(flag);
        let Some(dev) = Dev::start_hidden(&Vec::from_iter(flags)) else { return };
        let (out, errors) = run_line(&dev, flag.is_some(), line);

        let [counts, first, bytes, later_counts, overlap] = Vec::from_iter(out.lines())[..] else {
            panic!("{out}{errors}")
        };
        assert!(counts.starts_with("tasks 1  done 0  failed 1"), "{counts}");
        assert!(first.ends_with("exit status 4: half done") && bytes == "3000000", "{out}");
        assert!(later_counts.starts_with("tasks 2  done 1  failed 1"), "{later_counts}");
        assert!(overlap.contains("two tasks"), "{overlap}");
    }
}

pub(crate) fn commands_return_links_appends_and_what_is_written_after_their_shell() {
    let line = r#"
        parallel 'seq 300000 > >(sort -rn | gzip >{}.gz)' ::: a; zcat a.gz | wc -l
        parallel 'echo kept >{}; ln -s {} link' ::: b; cat link
        mkdir p q; parallel 'cd {} && echo {} >>log' ::: p q; cat p/log q/log
        echo mine >all; echo 'echo $1 >>all' >add.sh
        parallel 'echo {} >>all' ::: 1 1 2; parallel bash add.sh ::: 3 3; sort all | xargs"#;
    on_both_kinds_of_workers(line, |out, errors| {
        assert_eq!((out, errors), ("300000\nkept\np\nq\n1 1 2 3 3 mine\n", ""));
    });
}

pub(crate) fn refused_command_fails_alone_and_is_resumed_with_its_cure() {
    let line = r#"
        mkdir raw; cd raw; echo 1 >a; echo 2 >b
        line() {
            parallel -k "$@" --joblog ../log --resume \
                'mkdir -p {2} && cp {1} {2} && rm {1} && echo {1}' ::: a b :::+ ../done kept
            echo status $?; echo *
        }
        line; line --share . --share ../done; cat ../done/a kept/b"#;
    on_both_kinds_of_workers(line, |out, errors| {
        assert_eq!(out, "b\nstatus 1\na kept\na\nstatus 0\nkept\n1\n2\n", "{errors}");
        assert!(errors.contains("--share ../done"), "{errors}");
    });
}

pub(crate) fn command_fails_for_a_file_that_it_lacks_but_not_for_a_mere_name() {
    let line = r#"
        mkdir inner; echo 1 >'a b'; cd inner; echo ../in.txt >list
        parallel -k 'echo {} {/}; basename {}; grep -c {} list; :' ::: ../in.txt /etc/hosts
        echo status $?
        parallel 'cat {} | wc -l' ::: '../a b'; echo status $?
        parallel 'cat ../*.{} | wc -l' ::: txt; echo status $?
        echo 'cat ../$1 | wc -l' >count.sh; parallel sh count.sh ::: in.txt; echo status $?"#;
    on_both_kinds_of_workers(line, |out, errors| {
        let names = "../in.txt in.txt\nin.txt\n1\n/etc/hosts hosts\nhosts\n0\n";
        assert_eq!(out, format!("{names}status 0\nstatus 1\nstatus 1\nstatus 1\n"), "{errors}");
    });
}

pub(crate) fn command_sees_the_folder_as_of_its_line() {
    let line = r#"
        for n in 1 2 3; do
            echo "text $n" >in.txt; echo $n; until [ -e $n ]; do sleep 0.01; done
        done | parallel --joblog log 'tee {} <in.txt' >all; cat all"#;
    on_both_kinds_of_workers(line, |out, errors| {
        assert_eq!((out, errors), ("text 1\ntext 2\ntext 3\n", ""));
    });
}

pub(crate) fn what_cannot_work_on_a_cluster_is_said_once_with_its_cure() {
    with_both_kinds_of_workers(|dev, _| {
        let user = User::new(dev);
        for (line, cure) in [
            ("export A=1; parallel 'echo $A' ::: 1 2", "add `--env A`"),
            ("f() { echo $A; }; export -f f; export A=1; parallel f ::: 1", "add `--env A`"),
            ("export A=1; parallel '[ {} ] || A=2; echo $A' ::: 1", "add `--env A`"),
            ("echo 'echo ${A:-0}' >s; export A=1; parallel sh s ::: 1", "s uses $A"),
            ("echo 'echo $A' >s; chmod +x s; A=1 parallel ./s ::: 1", "ALLHANDS_WITHOUT_ENV=A"),
            ("mkdir bin; :>bin/activate; parallel '. bin/activate; a' ::: 1", "activate it before"),
            // The tasks' `PATH` lacks `/usr/sbin`.
            ("seq 1000 | PATH=/usr/sbin:/usr/bin parallel chroot", "`--tool chroot`"),
        ] {
            let (code, out, errors) = run(&mut script(&user, line));
            assert_eq!((code, &*out, errors.lines().count()), (Some(255), "", 1), "{errors}");
            assert!(errors.contains(cure), "{errors}");
        }
        let cured = "export A=1; parallel --env A ./s ::: 1; parallel 'A=2 ./s' ::: 1
            ALLHANDS_WITHOUT_ENV=A parallel ./s ::: 1";
        assert_eq!(output(&mut script(&user, cured)), "1\n2\n\n");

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

pub(crate) fn interrupted_line_logs_the_commands_whose_files_have_arrived() {
    // The reader is busy, so the line cannot print and log the commands as they end.
    let line = r#"
        mkfifo "$GATES/out"; mkdir rows
        line=(parallel --joblog log --resume 'echo row >>rows/{}; seq 20000' ::: 1 2 3)
        "$ALLHANDS" "${line[@]}" >"$GATES/out" & exec 3<"$GATES/out"
        for _ in $(seq 400); do [ "$(ls rows)" ] && break; sleep 0.05; done
        sleep 1; kill $!; sleep 1; cat <&3 >/dev/null; wait
        "${line[@]}" >/dev/null; cat rows/*"#;
    on_both_kinds_of_workers(line, |out, errors| assert_eq!(out, "row\n".repeat(3), "{errors}"));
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
