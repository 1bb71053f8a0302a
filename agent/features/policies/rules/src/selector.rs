//! Selects objects by their labels.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use serde::{Deserialize, Serialize};

use crate::problem::{FieldError, InField};

/// The requirements that an object's labels must all meet. Without requirements, it selects every object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Selector(pub Vec<Requirement>);

/// What is required of one label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// What is required of its value.
    pub operator: Operator,
}

/// A condition for a label's value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Operator {
    /// The label exists and has one of these values.
    In(BTreeSet<String>),
    /// The label is missing or has another value.
    NotIn(BTreeSet<String>),
    /// The label exists.
    Exists,
    /// The label is missing.
    DoesNotExist,
}

impl Selector {
    /// Selects the objects that have this label.
    pub(crate) fn from_label(key: &str, value: &str) -> Self {
        Self(vec![Requirement::equal_to(key, value)])
    }

    /// Selects no object, because no value is in the empty set.
    pub(crate) fn nothing() -> Self {
        Self(vec![Requirement { key: String::new(), operator: Operator::In(BTreeSet::new()) }])
    }

    /// Returns whether an object is selected. `label` returns the value of its label with the given key.
    pub fn matches<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|requirement| {
            let value = label(&requirement.key);
            match &requirement.operator {
                Operator::In(values) => value.is_some_and(|value| values.contains(value)),
                Operator::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
            }
        })
    }

    /// Converts a selector of Kubernetes. Each of its `matchLabels` becomes a requirement with one value.
    pub(crate) fn from_object(selector: &LabelSelector) -> Result<Self, FieldError> {
        let mut requirements = Vec::new();
        for (key, value) in selector.match_labels.iter().flatten() {
            requirements.push(Requirement::equal_to(key, value));
        }
        for (index, expression) in selector.match_expressions.iter().flatten().enumerate() {
            let operator = Operator::from_expression(expression).in_item("matchExpressions", index)?;
            requirements.push(Requirement { key: expression.key.clone(), operator });
        }
        Ok(Self(requirements))
    }
}

impl Requirement {
    fn equal_to(key: &str, value: &str) -> Self {
        Self { key: key.to_owned(), operator: Operator::In([value.to_owned()].into()) }
    }
}

impl Operator {
    fn from_expression(expression: &LabelSelectorRequirement) -> Result<Self, FieldError> {
        let values: BTreeSet<String> = expression.values.iter().flatten().cloned().collect();
        match expression.operator.as_str() {
            "In" | "NotIn" if values.is_empty() => Err(FieldError::new("must have values")),
            "In" => Ok(Self::In(values)),
            "NotIn" => Ok(Self::NotIn(values)),
            "Exists" | "DoesNotExist" if !values.is_empty() => Err(FieldError::new("must not have values")),
            "Exists" => Ok(Self::Exists),
            "DoesNotExist" => Ok(Self::DoesNotExist),
            other => Err(FieldError::new(format!("unknown operator {other:?}"))),
        }
    }
}
