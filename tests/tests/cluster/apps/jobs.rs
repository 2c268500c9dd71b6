//! The cluster knows each job's last run, and tells of its failure.

use super::*;
use quire_tests::receiver::Receiver;

const JOB: &[&str] = &["--with=shop", "--app=shop.invoices"];

impl Site {
    fn run_job(&self, node: u64, script: &str) -> Option<i32> {
        self.run_command(node, JOB, script).output().unwrap().status.code()
    }

    /// Waits until the status on a node has a job with these values, by their JSON pointers.
    #[track_caller]
    fn expect_job(&self, node: u64, values: Value) {
        let found = retry(|| {
            let output = quire(&["status", "--json", "--http-addr", &self.test.node(node).http]);
            let jobs = serde_json::from_slice::<Value>(&output.stdout)?["jobs"].take();
            let has = |(pointer, value): (&String, &Value)| {
                jobs[0].pointer(pointer).unwrap_or(&Value::Null) == value
            };
            ensure!(values.as_object().unwrap().iter().all(has), "{jobs}");
            Ok(())
        });
        found.unwrap();
    }

    /// Waits until a node's own file of jobs has this text.
    fn wait_stored(&self, node: u64, text: &str) {
        let path = self.test.node(node).dir.join("jobs");
        self.wait(text, || fs::read_to_string(&path).is_ok_and(|stored| stored.contains(text)));
    }
}

#[test]
fn a_failed_job_is_reported_until_it_succeeds() {
    let receiver = Receiver::start(|_| Some(200));
    let site = Site::with_script(TestCluster::start(2, &["--notify", &receiver.url]), "exec sleep 600");
    assert_eq!(site.run_job(1, "echo the key s3cret has expired >&2; exit 7"), Some(7));
    // Neither a skipped run nor a command without a name replaces that.
    assert_eq!(site.run_job(2, "true"), Some(0));
    assert!(site.run_command(1, &["--with=shop"], "true").status().unwrap().success());

    let failure = "job shop.invoices has failed on node 1: exit status: 7";
    site.expect_hint(&format!("{failure}. See `quire app logs shop.invoices`"), true);
    site.expect_hint("shop.invoices        failed         1  ", true);
    site.wait_logs(
        2,
        &["shop.invoices"],
        "exit status: 7 (its own log may have more)\n  the key s3cret has expired",
    );
    site.wait_metric("quire_job_consecutive_failures{name=\"shop.invoices\"} 1");
    let message = || receiver.requests().iter().map(|it| it.body["message"].to_string()).collect::<String>();
    site.wait("the notification", || message().contains(&format!("a job has failed\\n{failure}")));
    let events = get(&site.test.node(site.test.leader()).http, "/events");
    let listed = events.json()["events"].as_array().unwrap().clone();
    assert!(listed.iter().any(|it| it["kind"] == "job-failure" && it["message"] == failure), "{listed:?}");
    assert!(!(events.body + &message()).contains("s3cret"));

    quire_json(&site.app_command(&["move", "shop"]));
    site.expect_job(2, json!({ "/app": "shop", "/last/node": "1", "/failures": 1 }));
    assert_eq!(site.run_job(2, "true"), Some(0));
    site.expect_job(1, json!({ "/last/node": "2", "/last/failed": false, "/failures": 0 }));
    site.expect_hint("has failed", false);
    site.wait_metric("quire_job_consecutive_failures{name=\"shop.invoices\"} 0");

    quire_json(&site.app_command(&["remove", "shop.invoices"]));
    site.expect_job(2, json!({ "/name": null }));
    assert!(quire_fails(&site.app_command(&["remove", "shop.invoices"])).contains("no app is recorded"));
}

#[test]
fn a_job_whose_program_is_missing_has_failed() {
    let site = Site::with_script(TestCluster::start(2, &[]), "exec sleep 600");
    assert_eq!(site.run_job(1, "true"), Some(0));
    // On a standby, that isn't a run.
    assert_eq!(site.spawn(2, JOB, &["./missing"]).child.wait_in_time().unwrap().code(), Some(1));
    site.expect_job(2, json!({ "/last/node": "1", "/failures": 0 }));
    assert_eq!(site.spawn(1, JOB, &["./missing"]).child.wait_in_time().unwrap().code(), Some(1));
    site.expect_job(1, json!({ "/last/failed": true, "/failures": 1 }));
    site.expect_hint("./missing", true);
    site.wait_logs(2, &["shop.invoices"], "./missing");
}

#[test]
fn a_job_that_is_lost_with_its_machine_has_failed() {
    let mut site = Site::with_script(TestCluster::start(3, &[]), "exec sleep 600");
    let job = site.spawn(1, JOB, IDLE);
    site.expect_job(2, json!({ "/running/node": "1", "/last": null }));
    [1, 2, 3].into_iter().for_each(|node| site.wait_stored(node, "\"running\":{"));
    site.test.kill(1);
    drop((job, site.commands.remove(&1)));
    let lost =
        |result| json!({ "/running": null, "/failures": 1, "/last/node": "1", "/last/result": result });
    site.expect_job(2, lost("its node has stopped responding during the run"));
    site.test.start_node(1);
    site.expect_job(2, lost("its `quire run` or its node has ended during the run"));
}

#[test]
fn a_stopped_job_has_failed_and_that_outlasts_a_restart() {
    let mut site = Site::with_script(TestCluster::start(1, &[]), "exec sleep 600");
    let mut job = site.spawn(1, JOB, IDLE);
    site.expect_job(1, json!({ "/running/node": "1" }));
    kill(job.pid(), Signal::SIGTERM).unwrap();
    job.child.wait_in_time().unwrap();
    site.wait_stored(1, "SIGTERM");
    site.test.kill(1);
    site.test.start_node(1);
    site.expect_job(1, json!({ "/last/result": "it was stopped by SIGTERM", "/failures": 1 }));
}
