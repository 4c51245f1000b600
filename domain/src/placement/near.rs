//! Placement with the least data transfer.

use std::cmp::Reverse;

use super::{Request, hosts::EligibleHost};

/// Precision of the search for the lowest load: one twentieth.
const EXACTNESS: u64 = 20;

/// Selects the nodes for a request. The selection has enough room and needs the least data transferred; among such
/// selections, its highest load is the lowest, within [`EXACTNESS`].
pub(super) fn nearest<'a>(request: &Request, takers: &[EligibleHost<'a>]) -> Vec<EligibleHost<'a>> {
    let (here, far): (Vec<EligibleHost<'a>>, Vec<EligibleHost<'a>>) = takers
        .iter()
        .copied()
        .partition(|taker| taker.host.moves_bytes == 0);
    let room: u64 = here.iter().map(|taker| u64::from(taker.most)).sum();
    if room >= u64::from(request.count) {
        return here;
    }
    let choice = |limit: u64| -> Option<(u64, Vec<usize>)> {
        let within = |takers: &[EligibleHost<'a>]| -> Vec<u32> {
            takers
                .iter()
                .map(|one| one.within(request, limit))
                .collect()
        };
        let near: u32 = within(&here).iter().sum::<u32>().min(request.count);
        let moves: Vec<u64> = far.iter().map(|taker| taker.host.moves_bytes).collect();
        cheapest((request.count - near) as usize, &moves, &within(&far))
    };
    let mut heaviest = takers
        .iter()
        .map(|taker| taker.host.load_with(request, taker.most))
        .max()
        .unwrap_or(0);
    let Some((least, mut chosen)) = choice(heaviest) else {
        return takers.to_vec();
    };
    let mut lightest = 0;
    while heaviest - lightest > heaviest / EXACTNESS && heaviest - lightest > 1 {
        let middle = lightest + (heaviest - lightest) / 2;
        match choice(middle) {
            Some((moves, found)) if moves <= least => (heaviest, chosen) = (middle, found),
            _ => lightest = middle,
        }
    }
    let mut all = here;
    all.extend(chosen.into_iter().map(|number| far[number]));
    all
}

impl EligibleHost<'_> {
    /// How many VMs of the request fit without exceeding the load `limit`.
    fn within(&self, request: &Request, limit: u64) -> u32 {
        // Binary search: the load grows with each VM.
        let (mut fit, mut over) = (0, self.most + 1);
        while over - fit > 1 {
            let middle = fit + (over - fit) / 2;
            match self.host.load_with(request, middle) <= limit {
                true => fit = middle,
                false => over = middle,
            }
        }
        fit
    }
}

/// Selects elements with a total room of at least `count` at the lowest total cost, and returns the cost and their
/// indexes. This is the knapsack problem, solved exactly. Returns `None` if the total room is too small.
fn cheapest(count: usize, costs: &[u64], room: &[u32]) -> Option<(u64, Vec<usize>)> {
    let some = useful(count, costs, room);
    // `least[n]` is the lowest cost of room for `n`. `is_taken` records for each row whether the row's element was
    // selected for that.
    let mut least = vec![u64::MAX; count + 1];
    least[0] = 0;
    let mut is_taken = vec![false; some.len() * (count + 1)];
    for (row, number) in some.iter().enumerate() {
        let taken = &mut is_taken[row * (count + 1)..][..=count];
        for wanted in (1..=count).rev() {
            let without = least[wanted.saturating_sub(room[*number] as usize)];
            let with = without.saturating_add(costs[*number]);
            if with < least[wanted] {
                (least[wanted], taken[wanted]) = (with, true);
            }
        }
    }
    if least[count] == u64::MAX {
        return None;
    }
    let (mut wanted, mut chosen) = (count, Vec::new());
    for (row, number) in some.iter().enumerate().rev() {
        if is_taken[row * (count + 1) + wanted] {
            chosen.push(*number);
            wanted = wanted.saturating_sub(room[*number] as usize);
        }
    }
    Some((least[count], chosen))
}

/// Reduces the candidates of the search. Of elements with equal cost, only the largest are needed, until their room
/// reaches `count`: usually a few out of a thousand.
fn useful(count: usize, costs: &[u64], room: &[u32]) -> Vec<usize> {
    let mut all: Vec<usize> = (0..costs.len()).filter(|one| room[*one] > 0).collect();
    all.sort_by_key(|one| (costs[*one], Reverse(room[*one])));
    let (mut cost, mut enough) = (None, 0);
    all.retain(|one| {
        if cost != Some(costs[*one]) {
            (cost, enough) = (Some(costs[*one]), 0);
        }
        let is_useful = enough < count;
        enough += room[*one] as usize;
        is_useful
    });
    all
}
