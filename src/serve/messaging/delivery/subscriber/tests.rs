mod changes;

use super::*;

#[test]
fn deliveries_to_slow_client_back_off_exponentially() {
    let mut progress = Progress {
        resumed: Resumed::default(),
        confirmed: Position::START,
        low_watermark: 0,
        members_checked: 0,
        is_check_unacknowledged: false,
        members_searched: 0,
        last_removal: 0,
        exact_after: 0,
        is_outdated: false,
        in_flight: None,
        delay: BUSY_MIN,
        wait_until: Duration::ZERO,
    };
    let mut now = Duration::from_secs(1);
    let mut wait = |outcome| {
        progress.handle_response(now, Position::START, outcome);
        let wait = progress.wait_until.saturating_sub(now).as_millis();
        now = progress.wait_until;
        wait
    };
    let waits = [(); 7].map(|()| wait(Outcome::Busy));
    assert_eq!(waits, [50, 100, 200, 400, 800, 1000, 1000]);
    wait(Outcome::Done);
    assert_eq!(wait(Outcome::Busy), 50, "the backoff resets");
}
