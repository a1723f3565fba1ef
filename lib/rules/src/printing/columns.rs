//! Table column definitions, including those that many kinds share.

use serde_json::{Value, json};

/// One column definition.
#[derive(Clone, Copy, Debug)]
pub struct Column<'a> {
    pub name: &'a str,
    /// OpenAPI type of the cells: `string`, `integer` or `date`.
    pub cell_type: &'a str,
    /// The OpenAPI format of the column's cells. The format `name` marks the column that holds the object's name.
    pub format: &'a str,
    pub description: &'a str,
    /// The column's priority: 0 is always shown, and 1 only with `-o wide`.
    pub priority: u8,
}

impl Column<'_> {
    pub(crate) fn to_json(self) -> Value {
        json!({
            "name": self.name,
            "type": self.cell_type,
            "format": self.format,
            "description": self.description,
            "priority": self.priority,
        })
    }
}

impl Column<'static> {
    pub const fn text(name: &'static str, description: &'static str) -> Self {
        Column {
            name,
            cell_type: "string",
            format: "",
            description,
            priority: 0,
        }
    }

    /// Creates a column that is shown only with `-o wide`.
    pub const fn wide(name: &'static str, description: &'static str) -> Self {
        Column {
            priority: 1,
            ..Column::text(name, description)
        }
    }

    pub const fn integer(name: &'static str, description: &'static str) -> Self {
        Column {
            cell_type: "integer",
            ..Column::text(name, description)
        }
    }

    pub const NAME: Self = Column {
        format: "name",
        ..Column::text(
            "Name",
            "The name of the object, unique within its namespace.",
        )
    };
    pub const AGE: Self = Column::text("Age", "The time since the server created the object.");
    /// The Age column of custom resources.
    pub const CREATED: Self = Column {
        cell_type: "date",
        ..Column::AGE
    };
    /// The default column of kinds that define no columns.
    pub const CREATED_AT: Self = Column {
        cell_type: "date",
        ..Column::text(
            "Created At",
            "The time at which the server created the object.",
        )
    };
    pub const CONTAINERS: Self = Column::wide(
        "Containers",
        "The names of the containers in the pod template.",
    );
    pub const IMAGES: Self = Column::wide(
        "Images",
        "The images of the containers in the pod template.",
    );
    pub const SELECTOR: Self = Column::wide(
        "Selector",
        "The label selector for the pods that the object manages.",
    );
}
