//! Divides a bounded table or a budget of log lines among the sources of its entries, so that a flood from one source
//! displaces only that source's own entries (SEC-28).

use std::collections::BTreeMap;

/// Chooses at most `limit` items. Each has a *path* that names its source from general to specific, such as its network,
/// address and user.
///
/// At each step of the paths, the groups get equal shares, and what a small group does not need goes to the others
/// (max-min fairness). If there are more groups than places, those with the earliest items are chosen, so that
/// no group waits forever. Within a group, earlier items are preferred.
pub fn fair_share<K: Ord, T>(items: Vec<(Vec<K>, T)>, limit: usize) -> Vec<T> {
    let paths: Vec<&[K]> = items.iter().map(|(path, _)| &path[..]).collect();
    let mut is_chosen = vec![false; items.len()];
    choose(&paths, (0..items.len()).collect(), 0, limit, &mut is_chosen);

    let items = items.into_iter().zip(is_chosen);
    items
        .filter_map(|((_, item), is_chosen)| is_chosen.then_some(item))
        .collect()
}

/// Chooses among `members`, which are the ascending indexes of paths that agree in their first `depth` steps.
fn choose<K: Ord>(
    paths: &[&[K]],
    members: Vec<usize>,
    depth: usize,
    limit: usize,
    is_chosen: &mut [bool],
) {
    if members.len() <= limit || members.iter().all(|index| paths[*index].len() <= depth) {
        for index in members.into_iter().take(limit) {
            is_chosen[index] = true;
        }
        return;
    }

    let mut groups = BTreeMap::<Option<&K>, Vec<usize>>::new();
    for index in members {
        groups
            .entry(paths[index].get(depth))
            .or_default()
            .push(index);
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| group[0]);
    groups.truncate(limit);
    groups.sort_by_key(Vec::len);

    let count = groups.len();
    let mut remaining = limit;
    for (position, group) in groups.into_iter().enumerate() {
        let share = remaining.div_ceil(count - position).min(group.len());
        remaining -= share;
        choose(paths, group, depth + 1, share, is_chosen);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_get_equal_shares_at_every_step() {
        let names = [
            "ax1", "ax2", "ax3", "ax4", "ay1", "b11", "c11", "c21", "c31", "c41",
        ];
        let choose = |limit| {
            let items = names.map(|name| (name.bytes().take(2).collect(), name));
            fair_share(items.to_vec(), limit)
        };

        assert_eq!(choose(2), ["ax1", "b11"]);
        assert_eq!(choose(5), ["ax1", "ay1", "b11", "c11", "c21"]);
        assert_eq!(choose(99), names);
    }
}
