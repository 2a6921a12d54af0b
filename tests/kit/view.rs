//! A node's view of its cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The response to `GET /v1/cluster`.
#[derive(Debug, Clone)]
pub struct View(pub Value);

impl View {
    pub fn digest(&self) -> &str {
        self.0["digest"].as_str().expect("the digest is a string")
    }

    pub fn members(&self) -> impl Iterator<Item = &Value> {
        self.0["members"].as_array().expect("a member list").iter()
    }

    pub fn member(&self, id: &str) -> Option<&Value> {
        self.members().find(|member| member["id"] == id)
    }

    /// Returns whether no member reports under-replicated partitions.
    pub fn is_replicated(&self) -> bool {
        self.members().all(|member| member["under_replicated"] == 0)
    }

    /// Returns `alive`, `suspect` or `down`. Unlisted nodes count as `down`.
    pub fn state(&self, id: &str) -> &str {
        self.member(id).map_or("down", |member| {
            member["state"].as_str().expect("a state is a string")
        })
    }

    pub fn generation(&self, id: &str) -> Option<u64> {
        self.member(id)?["generation"].as_u64()
    }

    /// Returns whether the node owns part of the ring and is neither down nor draining.
    pub fn on_ring(&self, id: &str) -> bool {
        self.member(id).is_some_and(|member| {
            member["state"] != "down"
                && member["draining"] != true
                && member["share"].as_f64().is_some_and(|share| share > 0.0)
        })
    }

    /// Returns the generation of each live member.
    fn alive(&self) -> BTreeMap<&str, u64> {
        self.members()
            .filter(|member| member["state"] == "alive")
            .filter_map(|member| Some((member["id"].as_str()?, member["generation"].as_u64()?)))
            .collect()
    }
}

/// Returns whether all views show the same ring, with exactly `ids` as the live members.
pub fn agree(views: &[Option<View>], ids: &[&str]) -> bool {
    let Some(views) = views.iter().cloned().collect::<Option<Vec<View>>>() else {
        return false;
    };
    let Some(first) = views.first() else {
        return true;
    };
    let expected: BTreeSet<&str> = ids.iter().copied().collect();
    views.iter().all(|view| {
        view.digest() == first.digest()
            && view.alive() == first.alive()
            && view.alive().keys().copied().eq(expected.iter().copied())
    })
}
