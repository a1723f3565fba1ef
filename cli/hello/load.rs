//! The load generator of `trireme chaos run`. It sends requests at a fixed rate, however slow the responses are, and
//! prints `STATUS MICROSECONDS` for each. The status is 0 if there was no response in time.

use std::time::{Duration, Instant};

use crate::upstream::{self, Target};

pub fn run(target: &Target, rate: f64, timeout: Duration) {
    let request = || {
        let start = Instant::now();
        let response = upstream::get(target, &[], timeout).ok();
        let status = response.filter(|_| start.elapsed() <= timeout).map_or(0, |response| response.status);
        println!("{status} {}", start.elapsed().min(timeout).as_micros());
    };
    let mut next = Instant::now();
    std::thread::scope(|scope| {
        loop {
            let thread = std::thread::Builder::new().stack_size(64 * 1024);
            if thread.spawn_scoped(scope, request).is_err() {
                println!("0 0");
            }
            next += Duration::from_secs_f64(1.0 / rate);
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    })
}
