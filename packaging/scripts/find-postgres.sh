#!/usr/bin/env bash
# Provides PostgreSQL for the tests, without root and without installing anything.
#
# Usage: find-postgres.sh DIR, from the root of the repository.
#
# If PostgreSQL is installed, the tests find it themselves and this script prints nothing. Otherwise
# the script unpacks the distribution's packages under bin/postgresql (on the first run only),
# copies them into DIR, and prints the directory that contains the executables. The copy is needed
# because root runs the server as another user, who may not have access to the repository.
set -euo pipefail

if compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || command -v initdb >/dev/null; then
	exit 0
fi
if ! command -v apt-get >/dev/null; then
	echo 'PostgreSQL is not installed, so its tests will be skipped. To run them, install it, or set' \
		'FOREBAY_TEST_POSTGRES to the directory that contains initdb.' >&2
	exit 0
fi

unpack_packages() {
	local work=$1 options server packages deb program
	rm -rf "$work"
	mkdir -p "$work/lists/partial" "$work/debs" "$work/root/bin"
	# Use private package lists: the system's lists may be missing or out of date, and only root can
	# update them.
	options=(-qq -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work" -o Debug::NoLocking=true
		-o "APT::Sandbox::User=$(id -un)")
	apt-get "${options[@]}" update
	server=$(apt-cache "${options[@]}" depends postgresql | grep -o 'postgresql-[0-9]\+' | sed -n 1p)
	# Select the libraries that are not installed, except the libraries for JIT compilation and
	# Perl.
	packages=$(apt-get "${options[@]}" --simulate --no-install-recommends install "$server" |
		awk '$1 == "Inst" && $2 ~ /^lib/ && $2 !~ /llvm|z3|perl/ { print $2 }')
	# shellcheck disable=SC2086
	(cd "$work/debs" && apt-get "${options[@]}" download "$server" "${server/-/-client-}" $packages)
	for deb in "$work"/debs/*.deb; do
		dpkg-deb --extract "$deb" "$work/root"
	done
	rm -rf "$work"/root/usr/lib/postgresql/*/lib/{llvmjit*,bitcode} "$work"/root/usr/share/{doc,locale}
	for program in initdb postgres pg_basebackup pg_dump; do
		cat >"$work/root/bin/$program" <<-END
			#!/bin/sh
			root=\${0%/bin/*}
			export LD_LIBRARY_PATH="\$root/usr/lib/$(uname -m)-linux-gnu:\$root/lib/$(uname -m)-linux-gnu"
			exec "\$root/usr/lib/postgresql/${server#*-}/bin/$program" "\$@"
		END
		chmod 755 "$work/root/bin/$program"
	done
	mv "$work/root" bin/postgresql
	rm -rf "$work"
}

if [[ ! -d bin/postgresql ]]; then
	echo "PostgreSQL is not installed. Unpacking the distribution's packages under bin/postgresql." >&2
	unpack_packages "$PWD/bin/postgresql.partial" >&2
fi
cp -a bin/postgresql "$1"
echo "$1/postgresql/bin"
