//! The other identities whose results a request covers, because they share an [open
//! namespace](allhands_common::teams) with its owner.

use allhands_common::caching::{CacheKey, CachedFunction};
use allhands_common::teams::{Members, team_key};

use super::Owner;

/// The default has nobody.
#[derive(Debug, Clone, Default)]
pub(crate) struct Teammates(Vec<Team>);

#[derive(Debug, Clone)]
struct Team {
    namespace: String,
    /// The members except for the request's owner.
    others: Vec<(String, Owner)>,
}

impl Teammates {
    /// The others in `teams`, which are namespaces that are open to `owner`, with their members.
    pub(crate) fn new<'a>(
        owner: &str,
        teams: impl IntoIterator<Item = (&'a str, &'a Members)>,
    ) -> Self {
        let team = |(namespace, members): (&str, &Members)| {
            let others = members.iter().filter(|name| *name != owner);
            let others = others.map(|name| (name.clone(), Owner::from_name(name))).collect();
            Team { namespace: namespace.to_owned(), others }
        };
        Self(teams.into_iter().map(team).collect())
    }

    /// Whether `namespace` is one of the open ones.
    pub(crate) fn share(&self, namespace: &str) -> bool {
        self.0.iter().any(|team| team.namespace == namespace)
    }

    /// Whether a teammate has computed the results of `function`, in a namespace that is shared.
    pub(super) fn include(&self, function: &CachedFunction) -> bool {
        let teams = self.0.iter().filter(|team| team.namespace == function.namespace);
        teams.flat_map(|team| &team.others).any(|(name, _)| *name == function.owner)
    }

    /// Where the teammates would have the result of the call `key`. A key does not show its
    /// namespace, so what is found there may be private.
    pub(super) fn table_keys(&self, key: CacheKey) -> impl Iterator<Item = CacheKey> {
        let others = self.0.iter().flat_map(|team| &team.others);
        others.map(move |(_, owner)| owner.table_key(&key))
    }

    /// The owner's `key`, and those under which the teams know the same call.
    pub(super) fn call_keys(&self, key: CacheKey) -> impl Iterator<Item = CacheKey> {
        let of_teams = self.0.iter().map(move |team| team_key(&team.namespace, key));
        std::iter::once(key).chain(of_teams)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
