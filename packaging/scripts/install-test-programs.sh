#!/usr/bin/env bash
# Lists and then installs the missing Debian packages that the system tests need. Tests start their
# own servers, so the services of these packages are neither started nor left enabled.
#
# Usage: install-test-programs.sh [PROGRAM=PACKAGE ...]. The arguments extend the list below.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

# Each entry is PROGRAM=PACKAGE. PostgreSQL is not listed, because find-postgres.sh provides it.
wanted=(
	chromium=chromium curl=curl exim4=exim4-daemon-light gcc=gcc haproxy=haproxy ip=iproute2
	mkfs.ext4=e2fsprogs mmdebstrap=mmdebstrap nft=nftables nginx=nginx-light node=nodejs
	npm=npm openssl=openssl pgbouncer=pgbouncer promtool=prometheus strace=strace
	ps=procps psql=postgresql-client systemd-nspawn=systemd-container
	dovecot=dovecot-imapd
	/usr/include/stdlib.h=libc6-dev
	/usr/bin/pip3=python3-pip
	/usr/bin/gunicorn=gunicorn /usr/lib/python3/dist-packages/gevent=python3-gevent
	/usr/share/mkdocs/themes/material=mkdocs-material
	"$@"
)
missing=()
for entry in "${wanted[@]}"; do
	program=${entry%=*}
	if [[ $program != /* || ! -e $program ]] && ! command -v "$program" >/dev/null; then
		missing+=("${entry#*=}")
	fi
done
python3 -c 'import requests' 2>/dev/null || missing+=(python3-requests)
((${#missing[@]} > 0)) || exit 0

as_root=()
((EUID == 0)) || as_root=(sudo)
if ! command -v apt-get >/dev/null || ! command -v "${as_root[0]:-true}" >/dev/null; then
	echo "These packages cannot be installed without apt-get and root, so their tests will be skipped: ${missing[*]}" >&2
	exit 0
fi
echo "Installing these packages, with their services stopped and disabled: ${missing[*]}" >&2

installed_packages() {
	dpkg-query --show --showformat '${db:Status-Status} ${binary:Package}\n' | sed -n 's/^installed //p' | sort
}

# Debian starts a service on installation unless policy-rc.d forbids it (see invoke-rc.d(8)).
policy=/usr/sbin/policy-rc.d
if [[ ! -e $policy ]]; then
	trap '"${as_root[@]}" rm -f $policy' EXIT
	printf '#!/bin/sh\nexit 101\n' | "${as_root[@]}" install -m 755 /dev/stdin $policy
fi
before=$(installed_packages)
"${as_root[@]}" apt-get update -qq
"${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
	apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null

for package in $(comm -13 <(echo "$before") <(installed_packages)); do
	for file in $(dpkg-query --listfiles "$package" | grep -E '^/etc/init.d/.|/systemd/system/[^/@]+\.(service|socket|timer)$'); do
		name=${file##*/}
		if [[ $file == /etc/init.d/* ]]; then
			"${as_root[@]}" update-rc.d "$name" disable 2>/dev/null || true # fails for a script without runlevels
		elif [[ $(systemctl is-enabled "$name" 2>/dev/null) == enabled ]]; then
			"${as_root[@]}" systemctl --quiet disable "$name" 2>/dev/null
		fi
	done
done
