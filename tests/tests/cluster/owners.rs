//! What users see of their own jobs, and of each other's.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands::prelude::*;
use allhands_common::caching::CacheRequest;
use allhands_common::id::{CoordinatorId, JobId};
use allhands_common::net::access::Purpose;
use allhands_common::net::dial::Dialler;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::identity::Identity;
use allhands_common::net::link::Link;
use allhands_common::net::{host_port, local};
use allhands_common::teams::TeamChange;
use allhands_common::trust::TrustChange;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest, MemberChange};
use allhands_common::wire::cache_transfer::{ResultFilter, ResultPage, TransferRequest};
use serde_json::Value;

use crate::batch::{connect_to, wait_for};
use crate::operator::json;
use crate::support::{Dev, allhands, eventually, kill_9, output, run};

/// Lets a user join with a token, and returns the user's directory, which has no admin identity.
pub(crate) fn join(dev: &Dev, name: &str) -> PathBuf {
    let made = json(dev, &["token", "create", "--role", "client", "--name", name]);
    let words = made["command"].as_str().unwrap().split(' ').skip(1).take(4);
    let directory = dev.dir().join("users").join(name);
    output(allhands(words).arg("--dir").arg(&directory));
    directory
}

pub(crate) fn ask(user: &Path, line: &str) -> (Option<i32>, String, String) {
    run(allhands(line.split(' ')).args(["--patience", "60"]).env("ALLHANDS_CLUSTER", user))
}

pub(crate) fn respond(user: &Path, line: &str) -> String {
    let (code, out, error) = ask(user, line);
    assert_eq!(code, Some(0), "`{line}` should succeed: {error}");
    out
}

/// The owners of the jobs that run, and of those that are over.
fn owners(user: &Path) -> [Vec<Value>; 2] {
    let jobs: Value = serde_json::from_str(&respond(user, "jobs --json")).unwrap();
    ["jobs", "over"]
        .map(|list| jobs[list].as_array().unwrap().iter().map(|job| job["owner"].clone()).collect())
}

/// Sends a request straight to the only coordinator, because the command refuses some requests
/// itself.
pub(crate) fn ask_directly(user: &Path, request: AdminRequest) -> AdminResponse {
    let identity = Identity::load(&user.join("client")).unwrap();
    let places =
        host_port::parse(std::fs::read_to_string(user.join("cluster")).unwrap().trim()).unwrap();
    local::run(async move {
        let endpoint = Endpoint::bind_to_dial(identity, &places).unwrap();
        let dialler = Dialler {
            endpoint,
            address: places[0].clone(),
            purpose: Purpose::Admin,
            build_version: "test",
        };
        let (link, _connection): (Link<AdminRequest, AdminResponse>, _) =
            dialler.dial().await.unwrap();
        let (mut sender, mut receiver) = link.split();
        sender.feed_message(request).await.unwrap();
        sender.flush().await.unwrap();
        AdminResponse::merge_reports(receiver.recv_message().await.unwrap().unwrap())
    })
    .unwrap()
}

fn fails(secret: String) -> Result<(), String> {
    Err(secret)
}

pub(crate) fn users_see_and_cancel_only_their_own_jobs() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let ann = join(&dev, "ann");
    let bob = join(&dev, "bob");
    let program = connect_to(&ann);
    let failed = program.submit(delayed(fails)("a secret".into())).unwrap();
    let failed_id = failed.error().unwrap().execution().unwrap();
    let waits =
        Parallel::new().on(&program).start([delayed(wait_for)(dev.dir().join("never"))]).unwrap();
    let batch = eventually("the task runs", || {
        let job = json(&dev, &["job", "0"]);
        let batch = job["batches"].as_array()?.iter().find(|batch| batch["running"] == 1)?;
        Some(batch["batch"].as_str()?.to_owned())
    });
    let trace = format!("job 0 --trace {}", dev.dir().join("trace").display());
    let explain = format!("explain {failed_id}");
    let commands = ["job 0", "job 0 --json", "job 0 --logs", "job 0 --timeline", &trace, &explain];
    let cancels =
        ["0", "0 --group any", &batch, &format!("{batch}:0")].map(|what| format!("cancel {what}"));
    let only_ann_sees = || {
        for line in commands {
            respond(&ann, line);
        }
        for line in commands.into_iter().chain(cancels.iter().map(String::as_str)) {
            let (code, out, error) = ask(&bob, line);
            assert_eq!(
                (code, out.as_str()),
                (Some(3), ""),
                "`{line}` should fail for Bob and print nothing: {error}"
            );
            assert!(error.contains("does not belong to bob"), "{line}: {error}");
        }
        assert!(owners(&bob).concat().is_empty());
        let history =
            |user| match ask_directly(user, AdminRequest::History { job: JobId(0), cursor: 0 }) {
                AdminResponse::History(excerpt) => excerpt.details,
                other => panic!("unexpected {other:?}"),
            };
        assert!(!history(&ann).is_empty() && history(&bob).is_empty());
        let running = ask_directly(&bob, AdminRequest::RunningJobs);
        assert!(
            matches!(&running, AdminResponse::Summaries(all) if all.jobs.is_empty()),
            "Bob should see no running jobs: {running:?}"
        );
    };

    assert_eq!(owners(&ann), [vec!["ann"], vec![]]);
    only_ann_sees();
    assert!(respond(&ann, &format!("explain {batch}:0")).contains("on worker worker-1"));
    assert!(respond(&ann, "cancel 0").contains("is being cancelled"));
    assert!(waits.wait().unwrap_err().to_string().contains("cancelled"));

    drop((failed, program));
    eventually("the job is over", || (owners(&ann) == [vec![], vec!["ann"]]).then_some(()));
    only_ann_sees();
    assert!(respond(&ann, &explain).contains("a secret"));
}

pub(crate) fn user_sees_the_status_but_may_not_administer() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "0"]);
    let ann = join(&dev, "ann");
    assert!(respond(&ann, "status").contains("leader 1"));
    let (code, _, error) = ask(&ann, "blobs");
    assert!(code == Some(1) && error.contains("only an admin"), "{error}");
    for request in [
        AdminRequest::Inspect(InspectRequest {
            pool_resources: Some(Resources::cpus(1)),
            ..InspectRequest::default()
        }),
        AdminRequest::Blobs,
        AdminRequest::Tokens,
        AdminRequest::Identities,
        AdminRequest::CacheOfOwner { owner: "bob".into(), request: CacheRequest::Functions },
        AdminRequest::TransferCache(TransferRequest::Write(ResultPage {
            owner: "bob".into(),
            ..ResultPage::default()
        })),
        AdminRequest::TransferCache(TransferRequest::Read {
            filter: ResultFilter { owner: Some("bob".into()), ..ResultFilter::default() },
            after: None,
        }),
        AdminRequest::CacheOfMember { member: "bob".into(), request: CacheRequest::Functions },
        AdminRequest::ChangeTeam(TeamChange::Open {
            namespace: "team".into(),
            members: ["ann".into()].into(),
        }),
        AdminRequest::ChangeTrust(TrustChange::Revoke { name: "admin".into() }),
        AdminRequest::ChangeMembers(MemberChange { add: None, remove: Some(CoordinatorId(1)) }),
    ] {
        let response = ask_directly(&ann, request.clone());
        let is_refused =
            matches!(&response, AdminResponse::Refused(why) if why.contains("only an admin"));
        assert!(is_refused, "{request:?} should be refused to a user, but got {response:?}");
    }
}

#[allhands::task(cache(namespace = "team"))]
fn double(n: u64) -> u64 {
    2 * n
}

pub(crate) fn users_list_and_clear_only_their_own_cached_results() {
    let dev = Dev::start(&["--coordinators=1", "--workers=1", "--slots=1", "--mix-identities"]);
    let admin = dev.dir();
    let [ann, ..] = ["ann", "bob", "cat", "dan"].map(|name| {
        let user = join(&dev, name);
        assert_eq!(connect_to(&user).submit(double::delayed(2)).unwrap().result().unwrap(), 4);
        user
    });
    let listed = |user: &Path, flags: &str| {
        let listing: Value =
            serde_json::from_str(&respond(user, &format!("cache ls --json{flags}"))).unwrap();
        let stored =
            listing["functions"].as_array().unwrap().iter().filter(|it| it["results"] == 1);
        let mut owners: Vec<_> = stored.map(|it| it["owner"].as_str().unwrap()).collect();
        owners.sort_unstable();
        owners.join(" ")
    };
    eventually("all four users' results are listed", || {
        (listed(admin, "") == "ann bob cat dan").then_some(())
    });
    assert_eq!([listed(&ann, ""), listed(&ann, " --owner ann")], ["ann", "ann"]);
    assert_eq!(listed(admin, " --owner bob"), "bob");

    assert_eq!(ask(&ann, "cache clear --owner bob").0, Some(1));
    respond(&ann, "cache clear --namespace team");
    assert_eq!(listed(admin, ""), "bob cat dan");
    respond(admin, "cache clear --namespace team --owner bob");
    assert_eq!(listed(admin, ""), "cat dan");
    respond(admin, "cache clear");
    assert_eq!(ask(&ann, "cache clear --all-owners").0, Some(1));
    assert_eq!(listed(admin, ""), "cat dan");
    assert!(respond(admin, "cache clear --namespace team --all-owners").contains("removed 2"));
}

pub(crate) fn worker_with_one_unix_user_serves_one_identity() {
    let dev = Dev::start(&["--coordinators=1", "--workers=1", "--slots=1"]);
    let [ann, bob] = ["ann", "bob"].map(|name| connect_to(join(&dev, name)));
    let call = |user: &Cluster| user.submit(delayed(u64::isqrt)(9)).unwrap().result();
    let assert_refuses_bob = || {
        let detached = bob.detached("night", Duration::from_secs(60)).map(drop);
        for error in [call(&bob).unwrap_err().to_string(), detached.unwrap_err().to_string()] {
            assert!(error.contains("--user-ids") && error.contains("--mix-identities"), "{error}");
        }
    };
    assert_eq!(call(&ann).unwrap(), 3);
    assert_refuses_bob();

    kill_9(dev.pid("worker-1"));
    let again = dev.start_again_as("worker-1", |command| command);
    assert_eq!(call(&ann).unwrap(), 3);
    assert_refuses_bob();

    drop(again);
    let _again = dev.start_again_as("worker-1", |mut command| {
        command.arg("--mix-identities");
        command
    });
    assert_eq!(call(&ann).unwrap(), 3);
    assert_eq!(call(&bob).unwrap(), 3);
}
