package tracking

// This file has the bodies and answers of the operations on messages.
