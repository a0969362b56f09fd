//! The examples in the API documentation and the guides of release 0.7 that earlier releases lack, by source file. They
//! are compiled but not run.

fn health_job_counts_1() {
    fn example(ring: nats_ring::Ring) {
    for load in ring.health().load {
        for (operation, jobs) in &load.jobs {
            println!("{}: {} jobs of {operation} wait", load.node, jobs.waiting);
        }
    }
    }
}

fn state_jobs_api_1() {
    use std::time::Duration;

    use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateHandler, Stateful, Turn};
    use nats_ring::{Bytes, Request, ServiceError, async_trait, json};

    async fn charge(_: u64, _: &str) -> std::io::Result<bool> { Ok(true) }
    struct Orders;

    #[async_trait]
    impl StateHandler for Orders {
        type State = String;

        async fn call(&self, turn: &mut Turn<String>, request: Request) -> Result<Bytes, ServiceError> {
            turn.set("paying".to_owned());
            turn.start_job("payment", NewJob::new("charge", request.payload).timeout(Duration::from_secs(30)));

            json(&"accepted")
        }

        async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
            job.set_progress(&"calling the bank")?;
            let is_paid = charge(job.json()?, job.key()).await?;

            Ok(json(&is_paid)?)
        }

        async fn job_result(&self, turn: &mut Turn<String>, result: JobResult) -> Result<(), ServiceError> {
            let status = match result.outcome() {
                Ok(is_paid) if is_paid == "true" => "paid",
                Ok(_) => "declined",
                Err(_) => "needs review",
            };

            turn.set(status.to_owned());
            Ok(())
        }
    }

    let service = Stateful::new(Orders).operations(["checkout"]).jobs([("charge", 20)]);
}
