package compat

// Next is the format version that the simulated release introduces.
const Next = NEXT_FORMAT

func Supported() Range { return Range{Oldest: PREVIOUS_FORMAT, Newest: Next} }
