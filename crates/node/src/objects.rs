//! The values of Rust that JavaScript refers to by numbers, such as clients and messages.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    collections::HashMap,
    marker::PhantomData,
    rc::Rc,
};

use serde::{Deserialize, Serialize};
use swarmmq_client::Error;

use crate::failure::Result;

/// No number is used twice.
#[derive(Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub(crate) struct Id<T>(u64, #[serde(skip)] PhantomData<T>);

impl<T> Clone for Id<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Id<T> {}

#[derive(Clone, Default)]
pub(crate) struct Objects(Rc<Table>);

#[derive(Default)]
struct Table {
    all: RefCell<HashMap<u64, Rc<dyn Any>>>,
    added: Cell<u64>,
}

impl Objects {
    pub(crate) fn add<T: Any>(&self, object: T) -> Id<T> {
        let number = self.0.added.get() + 1;
        self.0.added.set(number);
        self.0.all.borrow_mut().insert(number, Rc::new(object));
        Id(number, PhantomData)
    }

    /// Fails with [`Error::Closed`] if it was removed.
    pub(crate) fn get<T: Any>(&self, id: Id<T>) -> Result<Rc<T>, Error> {
        let object = self.0.all.borrow().get(&id.0).cloned();
        object.and_then(|it| it.downcast().ok()).ok_or(Error::Closed)
    }

    pub(crate) fn remove<T: Any>(&self, id: Id<T>) -> Option<Rc<T>> {
        let object = self.0.all.borrow_mut().remove(&id.0);
        object?.downcast().ok()
    }

    pub(crate) fn all<T: Any>(&self) -> Vec<Rc<T>> {
        self.0.all.borrow().values().filter_map(|it| Rc::clone(it).downcast().ok()).collect()
    }
}

/// Drops an object of any type, once no call uses it.
pub(crate) async fn forget(objects: Objects, (id,): (Id<()>,)) -> Result<()> {
    objects.remove(id);
    Ok(())
}
