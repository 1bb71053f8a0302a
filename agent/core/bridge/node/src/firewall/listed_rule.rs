//! Reads a line of `iptables -S`, such as `-A FORWARD ! -s 10.0.0.0/8 -j DROP`.

/// A rule of iptables.
pub(super) struct ListedRule<'a> {
    pub(super) line: &'a str,
    pub(super) chain: &'a str,
    options: Vec<RuleOption<'a>>,
}

/// An option of a rule, with its first value.
pub(super) struct RuleOption<'a> {
    pub(super) name: &'a str,
    pub(super) value: &'a str,
    pub(super) is_negated: bool,
}

impl<'a> ListedRule<'a> {
    /// Returns `None` if the line is no rule, but declares a chain or its policy.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        // Comments of several words are in quotes.
        let unquoted = line.strip_prefix("-A ")?.split('"').step_by(2);
        let mut words = unquoted.flat_map(str::split_whitespace).peekable();
        let chain = words.next()?;
        let (mut options, mut is_negated) = (Vec::new(), false);
        while let Some(name) = words.next() {
            if name.starts_with('-') {
                let value = words.next_if(|&word| !word.starts_with('-') && word != "!").unwrap_or_default();
                options.push(RuleOption { name, value, is_negated });
            }
            is_negated = name == "!";
        }
        Some(Self { line: line.trim_end(), chain, options })
    }

    /// Returns the verdict, or the chain in which a matching packet continues. `None` if the rule only counts.
    pub(super) fn target(&self) -> Option<&'a str> {
        self.options.iter().find(|option| option.is_target()).map(|option| option.value)
    }

    /// Returns the options that select packets. iptables lists them before the target.
    pub(super) fn conditions(&self) -> impl Iterator<Item = &RuleOption<'a>> {
        let before_target = self.options.iter().take_while(|option| !option.is_target());
        before_target
            .filter(|option| !matches!((option.name, option.value), ("-m", "comment") | ("--comment", _)))
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.conditions().next().is_some()
    }
}

impl RuleOption<'_> {
    fn is_target(&self) -> bool {
        matches!(self.name, "-j" | "-g")
    }
}
