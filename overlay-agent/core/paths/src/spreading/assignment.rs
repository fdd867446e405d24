//! Assigns lanes to receivers as evenly as their known ports allow. This is a bipartite matching, which
//! augmenting paths find.

use std::collections::{BTreeMap, BTreeSet};

use super::load::Receiver;

/// A port of a lane, as its number of changes, and where the lane arrives with it.
pub(super) type Choice = (u8, Receiver);
/// The known choices of each lane. A lane has at least one, and prefers the earlier ones.
pub(super) type Choices = BTreeMap<usize, Vec<Choice>>;

#[derive(Debug, Default)]
pub(super) struct Assignment {
    /// The choice of every lane.
    pub chosen: BTreeMap<usize, Choice>,
    /// The lanes of which one needs another choice. The set is empty if the assignment is even.
    pub competing: BTreeSet<usize>,
}

impl Assignment {
    /// Gives each of `queues` receivers one lane, then a second one, and so on.
    pub fn find(choices: &Choices, queues: usize) -> Self {
        let mut found = Self::default();
        for limit in 1..=choices.len() {
            let mut competing = BTreeSet::new();
            for &lane in choices.keys() {
                let mut visited = BTreeSet::new();
                if !found.chosen.contains_key(&lane)
                    && !found.place(lane, choices, limit, &mut visited)
                {
                    competing.extend(visited);
                }
            }
            if found.competing.is_empty() && found.chosen.len() < limit * queues {
                found.competing = competing;
            }
        }
        found
    }

    /// Gives `lane` a receiver that then has at most `limit` lanes, and moves other lanes if necessary.
    /// On failure, `visited` holds the lanes that block each other.
    fn place(
        &mut self,
        lane: usize,
        choices: &Choices,
        limit: usize,
        visited: &mut BTreeSet<usize>,
    ) -> bool {
        if !visited.insert(lane) {
            return false;
        }
        let current = self.chosen.get(&lane).map(|it| it.1);
        let mut others = choices[&lane].iter().filter(|it| Some(it.1) != current);
        let free = others.clone().find(|it| self.lanes_on(it.1).len() < limit);
        let choice = free.or_else(|| {
            others.find(|it| {
                let mut blocking = self.lanes_on(it.1).into_iter();
                blocking.any(|other| self.place(other, choices, limit, visited))
                    && self.lanes_on(it.1).len() < limit
            })
        });
        choice.map(|it| self.chosen.insert(lane, *it)).is_some()
    }

    fn lanes_on(&self, receiver: Receiver) -> Vec<usize> {
        let lanes = self.chosen.iter().filter(|(_, it)| it.1 == receiver);
        lanes.map(|(lane, _)| *lane).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the queue of each lane and the competing lanes, for lanes that can reach these queues.
    fn assign(lanes: &[&[u16]], queues: usize) -> (Vec<u16>, Vec<usize>) {
        let choice = |(port, &queue): (u8, &u16)| (port, Receiver { cpu: 0, queue });
        let choices = lanes.iter().map(|it| (0..).zip(*it).map(choice).collect());
        let found = Assignment::find(&choices.enumerate().collect(), queues);
        let chosen = found.chosen.values().map(|it| it.1.queue);
        (chosen.collect(), found.competing.into_iter().collect())
    }

    #[test]
    fn lanes_make_room_for_each_other() {
        assert_eq!(
            assign(&[&[0, 1], &[1, 2], &[0]], 3),
            (vec![1, 2, 0], vec![])
        );
    }

    #[test]
    fn only_lanes_that_block_each_other_compete() {
        let lanes: [&[u16]; 4] = [&[0, 1], &[3], &[1], &[0]];
        assert_eq!(assign(&lanes, 4), (vec![0, 3, 1, 0], vec![0, 2, 3]));
        assert_eq!(assign(&lanes, 3), (vec![0, 3, 1, 0], vec![]));
    }
}
