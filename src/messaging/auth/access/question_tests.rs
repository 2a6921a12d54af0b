use ringpost_base::id::RoomName;
use serde_json::json;

use super::*;
use crate::auth::login::SessionClaims;

fn question(action: &Action<'_>) -> Question {
    let claims = json!({"sub": "alice", "team": "red"});
    let claims = SessionClaims::new(claims.as_object().unwrap());
    let user = UserId::new("alice").unwrap();
    let subject = Subject::new(&user, Some(&claims));
    Question::new(&subject, action)
}

fn answer(text: &str) -> Answer {
    serde_json::from_str(text).unwrap()
}

/// Returns an answer that has arrived at once.
fn answered(at: Instant, text: &str) -> Answered {
    Answered {
        answer: answer(text),
        asked_at: at,
        answered_at: at,
    }
}

fn allows(answers: &Answers, now: Instant, question: &Question) -> Option<bool> {
    answers.get(now, question).map(|cached| cached.answer.allow)
}

#[test]
fn a_question_has_the_action_the_user_the_target_and_the_claims() {
    let (room, bob) = (RoomName::new("r").unwrap(), UserId::new("bob").unwrap());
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
        let body = question(&action).body;
        assert_eq!(
            body,
            format!(r#"{start}"claims":{{"sub":"alice","team":"red"}}}}"#)
        );
    }
}

#[test]
fn an_answer_is_cached_for_its_time_and_its_question() {
    let (room, other) = (RoomName::new("a").unwrap(), RoomName::new("b").unwrap());
    let (asked, not_asked) = (
        question(&Action::Join(&room)),
        question(&Action::Join(&other)),
    );
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut answers = Answers::default();
    answers.keep(&asked, answered(at(5), r#"{"allow":true}"#));
    assert_eq!(allows(&answers, at(5), &asked), None);
    let no = r#"{"allow":false,"for_ms":10,"more":1}"#;
    answers.keep(&asked, answered(at(5), no));
    assert_eq!(allows(&answers, at(14), &asked), Some(false));
    assert_eq!(allows(&answers, at(15), &asked), None);
    assert_eq!(allows(&answers, at(5), &not_asked), None);
    for bad in ["", "{}", r#"{"allow":1}"#, r#"{"allow":true,"for_ms":-1}"#] {
        assert!(serde_json::from_str::<Answer>(bad).is_err(), "{bad}");
    }
}

#[test]
fn the_number_of_cached_answers_is_bounded() {
    let (mut answers, now) = (Answers::default(), Instant::now());
    let good = answered(now, r#"{"allow":true,"for_ms":1000}"#);
    for number in 0..ANSWERS_MAX + 10 {
        let question = Question {
            user: UserId::new("alice").unwrap(),
            body: number.to_string().into(),
            action: String::new(),
        };
        answers.keep(&question, good);
        assert_eq!(allows(&answers, now, &question), Some(true));
    }
    assert_eq!(answers.by_digest.len(), 10);
}

#[test]
fn a_rejection_or_a_disconnect_ends_a_cached_answer() {
    let asked = question(&Action::Join(&RoomName::new("a").unwrap()));
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let (mut answers, yes) = (Answers::default(), r#"{"allow":true,"for_ms":1000}"#);
    answers.keep(&asked, answered(at(0), yes));
    answers.keep(&asked, answered(at(1), r#"{"allow":false}"#));
    assert_eq!(allows(&answers, at(2), &asked), None);
    // This answer is on its way while the user's sessions are closed.
    let late = Answered {
        answered_at: at(5),
        ..answered(at(3), yes)
    };
    answers.forget(at(4), &asked.user);
    answers.keep(&asked, late);
    assert_eq!(allows(&answers, at(6), &asked), None);
    for number in 0..ANSWERS_MAX {
        answers.forget(at(4), &UserId::new(&number.to_string()).unwrap());
    }
    assert_eq!(answers.forgotten.len(), 1);
    answers.keep(&asked, late);
    assert_eq!(allows(&answers, at(6), &asked), None);
    answers.keep(&asked, answered(at(7), yes));
    assert_eq!(allows(&answers, at(8), &asked), Some(true));
}
