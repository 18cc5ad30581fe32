//! Only verified weights count as a copy, and every stored byte can be freed.
