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

    let mut heaviest = takers
        .iter()
        .map(|taker| taker.host.load_with(request, taker.most))
        .max()
        .unwrap_or(0);
    let Some((least, mut chosen)) = cheapest_within(request, &here, &far, heaviest) else {
        return takers.to_vec();
    };

    // Binary search for the lowest limit of load that needs no more transfer.
    let mut lightest = 0;
    while heaviest - lightest > heaviest / EXACTNESS && heaviest - lightest > 1 {
        let middle = lightest + (heaviest - lightest) / 2;
        match cheapest_within(request, &here, &far, middle) {
            Some((moves, found)) if moves <= least => {
                heaviest = middle;
                chosen = found;
            }
            _ => lightest = middle,
        }
    }

    let mut all = here;
    all.extend(chosen.into_iter().map(|number| far[number]));
    all
}

/// Chooses the `far` hosts that take the VMs for which `near` has no room, with no host's load above `limit`. Returns
/// the bytes to transfer and the indexes into `far`.
fn cheapest_within(
    request: &Request,
    near: &[EligibleHost<'_>],
    far: &[EligibleHost<'_>],
    limit: u64,
) -> Option<(u64, Vec<usize>)> {
    let near_room: u32 = near.iter().map(|taker| taker.within(request, limit)).sum();
    let remaining = request.count.saturating_sub(near_room);
    let costs: Vec<u64> = far.iter().map(|taker| taker.host.moves_bytes).collect();
    let room: Vec<u32> = far
        .iter()
        .map(|taker| taker.within(request, limit))
        .collect();
    cheapest(remaining as usize, &costs, &room)
}

impl EligibleHost<'_> {
    /// How many VMs of the request fit without exceeding the load `limit`.
    fn within(&self, request: &Request, limit: u64) -> u32 {
        // Binary search: the load grows with each VM.
        let mut fit = 0;
        let mut over = self.most + 1;
        while over - fit > 1 {
            let middle = fit + (over - fit) / 2;
            if self.host.load_with(request, middle) <= limit {
                fit = middle;
            } else {
                over = middle;
            }
        }
        fit
    }
}

/// Selects elements with a total room of at least `count` at the lowest total cost, and returns the cost and their
/// indexes. This is the knapsack problem, solved exactly. Returns `None` if the total room is too small.
fn cheapest(count: usize, costs: &[u64], room: &[u32]) -> Option<(u64, Vec<usize>)> {
    let candidates = useful(count, costs, room);
    // `least[n]` is the lowest cost of room for `n`. `is_taken` records for each row whether the row's element was
    // selected for that.
    let mut least = vec![u64::MAX; count + 1];
    least[0] = 0;
    let mut is_taken = vec![false; candidates.len() * (count + 1)];
    for (row, number) in candidates.iter().enumerate() {
        let taken = &mut is_taken[row * (count + 1)..][..=count];
        for needed in (1..=count).rev() {
            let without = least[needed.saturating_sub(room[*number] as usize)];
            let with = without.saturating_add(costs[*number]);
            if with < least[needed] {
                least[needed] = with;
                taken[needed] = true;
            }
        }
    }
    if least[count] == u64::MAX {
        return None;
    }

    let mut needed = count;
    let mut chosen = Vec::new();
    for (row, number) in candidates.iter().enumerate().rev() {
        if is_taken[row * (count + 1) + needed] {
            chosen.push(*number);
            needed = needed.saturating_sub(room[*number] as usize);
        }
    }
    Some((least[count], chosen))
}

/// Reduces the candidates of the search. Of elements with equal cost, only the largest are needed, until their room
/// reaches `count`: usually a few out of a thousand.
fn useful(count: usize, costs: &[u64], room: &[u32]) -> Vec<usize> {
    let mut all: Vec<usize> = (0..costs.len()).filter(|one| room[*one] > 0).collect();
    all.sort_by_key(|one| (costs[*one], Reverse(room[*one])));
    let mut cost = None;
    let mut enough = 0;
    all.retain(|one| {
        if cost != Some(costs[*one]) {
            cost = Some(costs[*one]);
            enough = 0;
        }
        let is_useful = enough < count;
        enough += room[*one] as usize;
        is_useful
    });
    all
}
