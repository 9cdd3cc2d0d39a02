//! Walks over the numbers of a heartbeat. `build.rs` writes the walk for each message that a heartbeat can contain, so
//! a new field is included at once.

use std::collections::BTreeMap;

/// An integer field.
pub enum Number<'a> {
    Unsigned(&'a mut u64),
    Short(&'a mut u32),
    Signed(&'a mut i64),
}

/// A value that may contain integer fields.
pub trait Numbers {
    /// Calls `visit` with the name and the value of each. `name` is the field that has this value. Lists of integers
    /// and keys of maps are left out: in a heartbeat, those are ids of nodes.
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>));
}

impl Numbers for u64 {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        visit(name, Number::Unsigned(self));
    }
}

impl Numbers for u32 {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        visit(name, Number::Short(self));
    }
}

impl Numbers for i64 {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        visit(name, Number::Signed(self));
    }
}

impl<T: Numbers> Numbers for Box<T> {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        T::visit_numbers(self, name, visit);
    }
}

impl<T: Numbers> Numbers for Option<T> {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        self.iter_mut().for_each(|value| value.visit_numbers(name, visit));
    }
}

impl<T: Numbers> Numbers for Vec<T> {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        self.iter_mut().for_each(|value| value.visit_numbers(name, visit));
    }
}

impl<K, T: Numbers> Numbers for BTreeMap<K, T> {
    fn visit_numbers(&mut self, name: &str, visit: &mut impl FnMut(&str, Number<'_>)) {
        self.values_mut().for_each(|value| value.visit_numbers(name, visit));
    }
}

include!(concat!(env!("OUT_DIR"), "/numbers.rs"));
