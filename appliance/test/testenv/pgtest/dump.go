package pgtest

import "regexp"

// dumpLinesToDrop matches the lines of pg_dump's output that Dump removes:
//
//   - comments and psql commands,
//   - settings, some of which older servers do not know, and
//   - the empty search path, which would bind the defaults of columns to the built-in now() instead
//     of a simulation's virtual clock.
var dumpLinesToDrop = regexp.MustCompile(`(?m)^(--|\\|SET |SELECT pg_catalog\.set_config).*\n+`)

// Dump returns the test database as SQL that LoadDump can load into any supported server version.
func (p *Postgres) Dump() string {
	p.tb.Helper()
	cmd := p.command("pg_dump", "--inserts", "--no-owner", "--no-privileges", p.URL())
	cmd.Stderr = p.tb.Output()
	dump, err := cmd.Output()
	if err != nil {
		p.tb.Fatalf("run pg_dump: %v", err)
	}
	return dumpLinesToDrop.ReplaceAllString(string(dump), "")
}

// LoadDump loads the output of Dump into the test database, which must be empty.
func (p *Postgres) LoadDump(dump string) {
	p.tb.Helper()
	p.ExecSQL("SET ROLE " + pgRole + "; SET check_function_bodies = off;\n" + dump)
}
