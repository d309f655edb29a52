// This file allows functions without a body: stopCompactions and startCompactions in db.go.
