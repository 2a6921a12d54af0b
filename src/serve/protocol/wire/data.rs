//! Conversions for the custom data, member preferences and reactions in `store.proto`.

use ringpost_chat::{Alerts, Data, Prefs, Reaction, Reactions, Stamp, Version, is_reaction_name};
use ringpost_common::id::UserId;

use super::field::{ensure, list};
use super::proto::reactions::Group;
use super::{Wire, WireError, proto};

impl Wire for Data {
    type Proto = String;

    fn into_proto(self) -> String {
        self.as_str()[..self.size()].to_owned()
    }

    fn from_proto(proto: String) -> Result<Self, WireError> {
        if proto.is_empty() {
            return Ok(Self::default());
        }
        Self::parse(&proto).ok_or(WireError::Invalid("data"))
    }
}

impl Wire for Prefs {
    type Proto = Option<proto::Prefs>;

    fn into_proto(self) -> Self::Proto {
        (self != Self::default()).then(|| proto::Prefs {
            alerts: i32::from(match self.alerts {
                Alerts::All => proto::prefs::Alerts::All,
                Alerts::Mentions => proto::prefs::Alerts::Mentions,
                Alerts::None => proto::prefs::Alerts::None,
            }),
            data: self.data.into_proto(),
        })
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let Some(proto) = proto else {
            return Ok(Self::default());
        };
        let alerts = match proto.alerts() {
            proto::prefs::Alerts::All => Alerts::All,
            proto::prefs::Alerts::Mentions => Alerts::Mentions,
            proto::prefs::Alerts::None => Alerts::None,
            proto::prefs::Alerts::Unspecified => return Err(WireError::UnknownKind("alerts")),
        };
        let data = Data::from_proto(proto.data)?;
        Ok(Self { alerts, data })
    }
}

impl Wire for Reactions {
    type Proto = Option<Box<proto::Reactions>>;

    fn into_proto(self) -> Self::Proto {
        let mut groups = Vec::<Group>::new();
        for Reaction { name, user, stamp } in self.iter() {
            if groups.last().is_none_or(|group| group.name != name) {
                let name = name.to_owned();
                let users = Vec::new();
                groups.push(Group { name, users });
            }
            let last = groups.len() - 1;
            groups[last].users.push(proto::reactions::User {
                id: user.as_str().to_owned(),
                version: stamp.version.into_proto(),
                is_from_backend: stamp.is_from_backend,
            });
        }
        (!groups.is_empty()).then(|| Box::new(proto::Reactions { groups }))
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let groups = list(proto.map_or(Vec::new(), |all| all.groups), |group| {
            ensure(is_reaction_name(&group.name), "reaction name")?;
            let users = list(group.users, |user| {
                let stamp = Stamp {
                    version: Version::from_proto(user.version)?,
                    is_from_backend: user.is_from_backend,
                };
                Ok((UserId::from_proto(user.id)?, stamp))
            })?;
            Ok((group.name, users))
        })?;
        let all = groups.iter().flat_map(|(name, users)| {
            users
                .iter()
                .map(|&(ref user, stamp)| Reaction { name, user, stamp })
        });
        Ok(all.collect())
    }
}
