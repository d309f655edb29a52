package embedded

// An audit reads the messages themselves, so it also finds what Badger has lost without an error. A
// node's ids and numbers rise together, except that callbacks have no number.
