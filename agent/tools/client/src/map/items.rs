//! The items of a map: which are waiting, and how often each was tried. Each item gets exactly one
//! result.

use std::collections::VecDeque;

/// One item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Number of the item, from 0.
    pub index: usize,
    /// Input for the program.
    pub input: Option<Vec<u8>>,
    /// Number of attempts so far.
    pub attempts: u32,
}

/// All items of a map.
#[derive(Debug)]
pub struct Items {
    waiting: VecDeque<Item>,
    accepted: Vec<bool>,
    retries: u32,
}

impl Items {
    /// Creates one item for each input. Those for which `is_done` is true have their results
    /// already.
    pub fn new(
        inputs: Vec<Option<Vec<u8>>>,
        retries: u32,
        is_done: impl Fn(usize) -> bool,
    ) -> Self {
        let accepted: Vec<bool> = (0..inputs.len()).map(is_done).collect();
        let waiting = inputs
            .into_iter()
            .enumerate()
            .filter(|(index, _)| !accepted[*index])
            .map(|(index, input)| Item {
                index,
                input,
                attempts: 0,
            })
            .collect();
        Self {
            waiting,
            accepted,
            retries,
        }
    }

    /// Returns the number of all items.
    pub fn count(&self) -> usize {
        self.accepted.len()
    }

    /// Returns the number of items without a result.
    pub fn left(&self) -> usize {
        self.accepted.iter().filter(|accepted| !**accepted).count()
    }

    /// Takes the next item. The caller reports it with `accepted` or `failed`.
    ///
    /// After a failure, the same worker takes the item again. So a worker that gets `None` is no
    /// longer needed.
    pub fn take_next(&mut self) -> Option<Item> {
        let mut item = self.waiting.pop_front()?;
        item.attempts += 1;
        Some(item)
    }

    /// Records that an item has its result.
    ///
    /// # Panics
    /// If the item had a result already.
    pub fn accepted(&mut self, item: &Item) {
        let had = std::mem::replace(&mut self.accepted[item.index], true);
        assert!(!had, "an item is done by one at a time");
    }

    /// Records a failed attempt. The item becomes the next one to run, or is returned if all its
    /// retries are used up.
    pub fn failed(&mut self, item: Item, why: &str) -> Option<Item> {
        tracing::debug!(item = item.index, why, "an item is repeated");
        if item.attempts > self.retries {
            self.accepted(&item);
            return Some(item);
        }
        self.waiting.push_front(item);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_one_result_and_what_failed_comes_first() {
        let mut items = Items::new(vec![None, Some(b"x\n".to_vec()), None], 1, |_| false);
        assert_eq!(items.count(), 3);
        let first = items.take_next().unwrap();
        assert_eq!((first.index, first.attempts), (0, 1));
        let second = items.take_next().unwrap();
        assert_eq!(items.failed(first, "host"), None);
        items.accepted(&second);
        let again = items.take_next().unwrap();
        assert_eq!((again.index, again.attempts), (0, 2));
        assert_eq!(items.take_next().unwrap().index, 2);
        assert_eq!(items.take_next(), None);
        // One retry was allowed.
        let given_up = items.failed(again, "host").unwrap();
        assert_eq!(given_up.index, 0);
        assert_eq!(items.take_next(), None);
    }

    #[test]
    fn what_has_its_result_is_not_done_again() {
        let mut items = Items::new(vec![None; 3], 0, |index| index == 1);
        assert_eq!((items.count(), items.left()), (3, 2));
        let indexes = std::iter::from_fn(|| items.take_next()).map(|item| item.index);
        assert_eq!(indexes.collect::<Vec<_>>(), [0, 2]);
    }

    #[test]
    #[should_panic(expected = "one at a time")]
    fn a_second_result_is_a_bug() {
        let mut items = Items::new(vec![None], 0, |_| false);
        let item = items.take_next().unwrap();
        items.accepted(&item);
        items.accepted(&item);
    }
}
