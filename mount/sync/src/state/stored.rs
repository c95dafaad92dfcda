//! A value that is kept in a note of the state, and written only when it has changed.

use super::{Note, State};
use kfs_engines::error::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{Deref, DerefMut};

pub struct Stored<T> {
    note: Note,
    value: T,
    saved: T,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Stored<T> {
    pub fn load(state: &mut State, note: Note) -> Result<Stored<T>> {
        let value: T = state.load(note)?;
        Ok(Stored { note, saved: value.clone(), value })
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        if self.value != self.saved {
            state.store(self.note, &self.value)?;
            self.saved = self.value.clone();
        }
        Ok(())
    }
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Stored<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}
