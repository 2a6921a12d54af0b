//! Fuzzes the parsing of backend API requests.

use ringpost_protocol::api::query::{ROOM_USERS_MAX, UserPageQuery, check_query, parse_query};
use ringpost_protocol::api::submission::{self, Submission};
use ringpost_protocol::api::{BATCH_MESSAGES_MAX, Fault, reply};
use ringpost_protocol::client::{checked_room, checked_user};

use super::requests::check_send;

const MESSAGE_BYTES_MAX: usize = 300;

/// The input is a request line (method, path and query), followed by a body.
pub fn api(data: &[u8]) {
    let split = data.iter().position(|&byte| byte == b'\n');
    let (line, body) = data.split_at(split.map_or(data.len(), |at| at + 1));
    if let Ok(line) = std::str::from_utf8(line) {
        let (_method, target) = line.trim_end().split_once(' ').unwrap_or(("GET", line));
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let name = path.rsplit('/').next().unwrap_or_default();
        let known = ["after", "limit"].map(str::to_owned);
        let page =
            parse_query::<UserPageQuery>(query).and_then(|page| Ok((page.after()?, page.limit())));
        let faults = [
            checked_user(name).err().map(Fault::from),
            checked_room(name).err().map(Fault::from),
            check_query("GET", "/v1/rooms/{room}", &known, query).err(),
            page.clone().err(),
        ];
        faults.iter().flatten().for_each(check_fault);
        assert!(
            page.is_err() || page.is_ok_and(|(_, limit)| (1..=ROOM_USERS_MAX).contains(&limit))
        );
    }
    match submission::parse(body, MESSAGE_BYTES_MAX) {
        Ok(Submission::One(item)) => check_item(item),
        Ok(Submission::Many(items)) => {
            assert!(items.len() <= BATCH_MESSAGES_MAX);
            items.into_iter().for_each(check_item);
        }
        Err(fault) => check_fault(&fault),
    }
}

fn check_item(item: Result<submission::Item<'_>, submission::Rejected>) {
    match item {
        Ok(item) => check_send(&item.send),
        Err((_, rejection)) => check_fault(&rejection.into()),
    }
}

fn check_fault(fault: &Fault) {
    assert!((400..500).contains(&fault.status));
    let response = reply::error(fault);
    assert!(response.len() < 1000, "the error quotes too much input");
    assert!(serde_json::from_slice::<serde_json::Value>(&response).is_ok());
}
