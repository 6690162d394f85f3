//! A set of partitions, so that a producer's calls need not visit its idle ones.

/// Adds and removes in constant time, and allocates only in [`Self::resize`].
#[derive(Default)]
pub(super) struct IndexSet {
    members: Vec<usize>,
    /// Where each index is in `members`.
    places: Vec<Option<u32>>,
}

impl IndexSet {
    pub fn resize(&mut self, indexes: usize) {
        self.places.resize(indexes, None);
        self.members.reserve(indexes - self.members.len());
    }

    /// A removal puts the last member in the place of the removed one.
    pub fn set(&mut self, index: usize, is_member: bool) {
        match self.places[index] {
            None if is_member => {
                self.places[index] = Some(self.members.len() as u32);
                self.members.push(index);
            }
            Some(place) if !is_member => {
                self.places[self.members[self.members.len() - 1]] = Some(place);
                self.places[index] = None;
                self.members.swap_remove(place as usize);
            }
            _ => {}
        }
    }

    pub fn members(&self) -> &[usize] {
        &self.members
    }
}
