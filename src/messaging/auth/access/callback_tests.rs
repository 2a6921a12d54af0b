use ringpost_base::id::RoomName;
use serde_json::json;

use super::*;
use crate::auth::login::SessionClaims;

fn callback(action: &Action<'_>) -> Callback {
    let claims = json!({"sub": "alice", "team": "red"});
    let claims = SessionClaims::new(claims.as_object().unwrap());
    let user = UserId::new("alice").unwrap();
    let subject = Subject::new(&user, Some(&claims));
    Callback::new(&subject, action)
}

fn parse_response(text: &str) -> AuthorizationResponse {
    serde_json::from_str(text).unwrap()
}

/// Returns a response that was requested and received at the same instant.
fn timed(at: Instant, text: &str) -> TimedResponse {
    TimedResponse {
        response: parse_response(text),
        requested_at: at,
        received_at: at,
    }
}

fn allows(cache: &ResponseCache, now: Instant, callback: &Callback) -> Option<bool> {
    cache.get(now, callback).map(|cached| cached.response.allow)
}

#[test]
fn a_callback_contains_the_action_user_target_and_claims() {
    let room = RoomName::new("r").unwrap();
    let bob = UserId::new("bob").unwrap();
    let to_room = Action::SendToRoom {
        room: &room,
        is_subscriber: false,
    };
    for (action, start) in [
        (
            Action::Join(&room),
            r#"{"action":"join","user":"alice","room":"r","#,
        ),
        (to_room, r#"{"action":"send","user":"alice","room":"r","#),
        (
            Action::RoomPresence {
                room: &room,
                is_subscriber: false,
            },
            r#"{"action":"presence","user":"alice","room":"r","#,
        ),
        (
            Action::SendToUser(&bob),
            r#"{"action":"send","user":"alice","to":"bob","#,
        ),
        (
            Action::UserPresence(&bob),
            r#"{"action":"presence","user":"alice","to":"bob","#,
        ),
    ] {
        let body = callback(&action).body;
        assert_eq!(
            body,
            format!(r#"{start}"claims":{{"sub":"alice","team":"red"}}}}"#)
        );
    }
}

#[test]
fn caches_responses_per_callback_until_they_expire() {
    let room = RoomName::new("a").unwrap();
    let other = RoomName::new("b").unwrap();
    let request = callback(&Action::Join(&room));
    let other_request = callback(&Action::Join(&other));
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut cache = ResponseCache::default();
    cache.insert(&request, timed(at(5), r#"{"allow":true}"#));
    assert_eq!(allows(&cache, at(5), &request), None);
    let no = r#"{"allow":false,"for_ms":10,"more":1}"#;
    cache.insert(&request, timed(at(5), no));
    assert_eq!(allows(&cache, at(14), &request), Some(false));
    assert_eq!(allows(&cache, at(15), &request), None);
    assert_eq!(allows(&cache, at(5), &other_request), None);
    for bad in ["", "{}", r#"{"allow":1}"#, r#"{"allow":true,"for_ms":-1}"#] {
        assert!(
            serde_json::from_str::<AuthorizationResponse>(bad).is_err(),
            "{bad}"
        );
    }
}

#[test]
fn the_cache_is_bounded() {
    let mut cache = ResponseCache::default();
    let now = Instant::now();
    let good = timed(now, r#"{"allow":true,"for_ms":1000}"#);
    for number in 0..CACHE_ENTRIES_MAX + 10 {
        let callback = Callback {
            user: UserId::new("alice").unwrap(),
            body: number.to_string().into(),
            action: String::new(),
        };
        cache.insert(&callback, good);
        assert_eq!(allows(&cache, now, &callback), Some(true));
    }
    assert_eq!(cache.by_digest.len(), 10);
}

#[test]
fn a_denial_or_disconnect_invalidates_the_cached_response() {
    let request = callback(&Action::Join(&RoomName::new("a").unwrap()));
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut cache = ResponseCache::default();
    let yes = r#"{"allow":true,"for_ms":1000}"#;
    cache.insert(&request, timed(at(0), yes));
    cache.insert(&request, timed(at(1), r#"{"allow":false}"#));
    assert_eq!(allows(&cache, at(2), &request), None);
    // This response is still in flight when the user's sessions are closed.
    let late = TimedResponse {
        received_at: at(5),
        ..timed(at(3), yes)
    };
    cache.invalidate(at(4), &request.user);
    cache.insert(&request, late);
    assert_eq!(allows(&cache, at(6), &request), None);
    for number in 0..CACHE_ENTRIES_MAX {
        cache.invalidate(at(4), &UserId::new(&number.to_string()).unwrap());
    }
    assert_eq!(cache.invalidated_at.len(), 1);
    cache.insert(&request, late);
    assert_eq!(allows(&cache, at(6), &request), None);
    cache.insert(&request, timed(at(7), yes));
    assert_eq!(allows(&cache, at(8), &request), Some(true));
}
