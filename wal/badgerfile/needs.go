package badgerfile

// What Badger 4.9.6 needs of a process and its machine. needs_test.go fails if another version
// needs something else.
