//! Communication with the harness: one line of JSON on standard output for each workload stage.

use std::io;

use serde_json::{Value, json};

/// Reports that the workload has reached a stage.
pub fn report(stage: &str, figures: &Value) {
    println!("{}", json!({ "stage": stage, "figures": figures }));
}

/// Reports a stage, and waits for the harness to write a line. Connections keep running meanwhile.
pub async fn report_and_wait(stage: &str, figures: &Value) -> io::Result<()> {
    report(stage, figures);
    let read = tokio::task::spawn_blocking(|| io::stdin().read_line(&mut String::new()));
    match read.await?? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
