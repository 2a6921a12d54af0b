use ringpost_common::id::RoomName;
use serde_json::json;

use super::*;
use crate::auth::login::SessionClaims;

/// Builds the authorization callback for `action` by user `alice` of team `red`.
fn build_callback(action: &Action<'_>) -> Callback {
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
fn response_at(at: Instant, text: &str) -> TimedResponse {
    TimedResponse {
        response: parse_response(text),
        requested_at: at,
        received_at: at,
    }
}

/// Returns the cached `allow` value for `callback` at `now`, or `None` on a cache miss.
fn cached_verdict(cache: &ResponseCache, now: Instant, callback: &Callback) -> Option<bool> {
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
        let body = build_callback(&action).body;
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
    let request = build_callback(&Action::Join(&room));
    let other_request = build_callback(&Action::Join(&other));
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut cache = ResponseCache::default();
    // A response without `for_ms` is not cached.
    cache.insert(&request, response_at(at(5), r#"{"allow":true}"#));
    assert_eq!(cached_verdict(&cache, at(5), &request), None);
    // Denials are cached too, and unknown fields are ignored. This one arrives at 5 ms and is valid
    // for 10 ms, so it expires at 15 ms.
    let denial = r#"{"allow":false,"for_ms":10,"more":1}"#;
    cache.insert(&request, response_at(at(5), denial));
    assert_eq!(cached_verdict(&cache, at(14), &request), Some(false));
    assert_eq!(cached_verdict(&cache, at(15), &request), None);
    // A callback for another room does not share the entry.
    assert_eq!(cached_verdict(&cache, at(5), &other_request), None);
    // `allow` is a required boolean, and `for_ms` cannot be negative.
    for malformed in ["", "{}", r#"{"allow":1}"#, r#"{"allow":true,"for_ms":-1}"#] {
        assert!(
            serde_json::from_str::<AuthorizationResponse>(malformed).is_err(),
            "{malformed}"
        );
    }
}

#[test]
fn the_cache_is_bounded() {
    let mut cache = ResponseCache::default();
    let now = Instant::now();
    let grant = response_at(now, r#"{"allow":true,"for_ms":1000}"#);
    for number in 0..CACHE_ENTRIES_MAX + 10 {
        let callback = Callback {
            user: UserId::new("alice").unwrap(),
            body: number.to_string().into(),
            action: String::new(),
        };
        cache.insert(&callback, grant);
        assert_eq!(cached_verdict(&cache, now, &callback), Some(true));
    }
    // The cache was cleared when it overflowed, so only the last 10 entries remain.
    assert_eq!(cache.by_digest.len(), 10);
}

#[test]
fn a_denial_or_disconnect_invalidates_the_cached_response() {
    let request = build_callback(&Action::Join(&RoomName::new("a").unwrap()));
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut cache = ResponseCache::default();
    let grant = r#"{"allow":true,"for_ms":1000}"#;
    cache.insert(&request, response_at(at(0), grant));
    // A newer denial replaces the cached grant, even though it is not cacheable itself.
    cache.insert(&request, response_at(at(1), r#"{"allow":false}"#));
    assert_eq!(cached_verdict(&cache, at(2), &request), None);
    // This response is still in flight when the user's sessions are closed.
    let stale_response = TimedResponse {
        received_at: at(5),
        ..response_at(at(3), grant)
    };
    cache.invalidate(at(4), &request.user);
    cache.insert(&request, stale_response);
    assert_eq!(cached_verdict(&cache, at(6), &request), None);
    // Overflow the per-user invalidation table. The last call replaces it with a global cutoff and
    // then adds its own entry. The global cutoff must still cover alice's stale response.
    for number in 0..CACHE_ENTRIES_MAX {
        cache.invalidate(at(4), &UserId::new(&number.to_string()).unwrap());
    }
    assert_eq!(cache.invalidated_at.len(), 1);
    cache.insert(&request, stale_response);
    assert_eq!(cached_verdict(&cache, at(6), &request), None);
    // A response to a callback sent after the cutoff is cached as usual.
    cache.insert(&request, response_at(at(7), grant));
    assert_eq!(cached_verdict(&cache, at(8), &request), Some(true));
}
