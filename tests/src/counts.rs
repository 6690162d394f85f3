//! A macro that defines a struct of counters. The counters show which code paths a simulation has reached.

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident),* $(,)? $(; $($(#[$about:meta])* $effect:ident,)*)?) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
            $($($(#[$about])* pub $effect: u64,)*)?
        }

        impl Counts {
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
                $($(self.$effect += other.$effect;)*)?
            }

            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
                self.of_paths().chain([$($((stringify!($effect), self.$effect),)*)?])
            }

            /// Leaves out the counters behind the semicolon, which only show the effects of switches.
            pub fn of_paths(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name)),*].into_iter()
            }
        }
    };
}

pub(crate) use counts;
