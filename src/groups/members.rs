//! The members of one group, by member id. This module is pure.

use std::ops::Index;

/// A vector that is sorted by member id. Insertions and removals take linear time, as each request to a group does anyway.
///
/// It shrinks as members leave, because only the present members count towards the memory limit.
#[derive(Debug)]
pub struct MemberTable<M>(Vec<(String, M)>);

impl<M> Default for MemberTable<M> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<M> MemberTable<M> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn find(&self, id: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| known.as_str().cmp(id))
    }

    pub fn contains_key(&self, id: &str) -> bool {
        self.find(id).is_ok()
    }

    pub fn get(&self, id: &str) -> Option<&M> {
        Some(&self.0[self.find(id).ok()?].1)
    }

    pub fn get_mut(&mut self, id: &str) -> Option<&mut M> {
        let at = self.find(id).ok()?;
        Some(&mut self.0[at].1)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &M)> + Clone {
        self.0.iter().map(|(id, member)| (id, member))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&String, &mut M)> {
        self.0.iter_mut().map(|(id, member)| (&*id, member))
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(id, _)| id)
    }

    pub fn values(&self) -> impl Iterator<Item = &M> {
        self.0.iter().map(|(_, member)| member)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut M> {
        self.0.iter_mut().map(|(_, member)| member)
    }

    pub fn insert(&mut self, id: String, member: M) {
        match self.find(&id) {
            Ok(at) => self.0[at].1 = member,
            Err(at) => self.0.insert(at, (id, member)),
        }
    }

    pub fn remove(&mut self, id: &str) -> Option<M> {
        let (_, member) = self.0.remove(self.find(id).ok()?);
        self.shrink();
        Some(member)
    }

    pub fn retain(&mut self, stays: &mut dyn FnMut(&String, &M) -> bool) {
        self.0.retain(|(id, member)| stays(id, member));
        self.shrink();
    }

    fn shrink(&mut self) {
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to_fit();
        }
    }
}

impl<M> Index<&str> for MemberTable<M> {
    type Output = M;

    fn index(&self, id: &str) -> &M {
        self.get(id).expect("the caller found the member")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_stay_in_order_and_those_that_leave_free_their_room() {
        let mut members = MemberTable::default();
        (0..100).rev().for_each(|n| members.insert(format!("{n:02}"), n));
        members.insert("07".to_owned(), 700);
        members.retain(&mut |id, _| id.as_str() < "09");
        assert_eq!(members.remove("03"), Some(3));
        assert!(members.values().copied().eq([0, 1, 2, 4, 5, 6, 700, 8]));
        assert!(members.0.capacity() < 32);
    }
}
