# The golangci-lint configuration. `make lint` runs the linter.
version: "2"

run:
  build-tags: [system, soak, bench, fixtures]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0

formatters:
  enable: [gofmt, golines]
  settings:
    # The limit for tests. Product code keeps to 100 columns; see lll.
    golines: {max-len: 120, tab-len: 4, reformat-tags: false}

linters:
  default: none
  enable:
    - depguard # which package may import which
    - forbidigo # banned calls
    - godoclint # package comments
    - godox # TODO comments
    - govet
    - lll # line length
    - misspell # typos and banned words
    - staticcheck
    - unused

  exclusions:
    rules:
      # The line length is checked only in the core: the code that every message passes through.
      - linters: [lll]
        path-except: ^(wal|httpapi|sink/dispatch|sink/store/embedded|raftstate/limiter)/
      - linters: [lll]
        path: _test\.go$
      - linters: [forbidigo]
        text: write to the logger|submit a message instead
        path: _test\.go$
      - linters: [forbidigo]
        text: call browsertest
        path: ^appliance/test/testenv/browsertest/
      - linters: [forbidigo]
        text: checks less with -short
        path: ^appliance/test/testenv/property\.go$
      - linters: [forbidigo]
        text: hides a skip
        path: ^appliance/test/testenv/(skip|sim/sim|heaptest/meter)\.go$
      # A struct tag cannot be wrapped.
      - linters: [lll]
        source: ' `\w+:".*"`$'
      # S2 is part of the stored formats, and earlier releases cannot read its successor.
      - linters: [staticcheck]
        text: compress/s2\.Encode is deprecated
      # The build tools print their results.
      - linters: [forbidigo]
        path: ^packaging/
      # These files may open connections: the channels and the code that builds them, the clients of
      # the database and of other nodes, alerts, Forebay's own API clients, and test support.
      - linters: [forbidigo]
        text: opens connections
        path: "^(\
          sink/outbound/(connection_pool|dialer|resolver|session_store|transport)\\.go|\
          sink/channel/(email|gateway|webhook|whatsapp)/|appliance/internal/delivery/channels\\.go|\
          sink/store/postgres/|raftstate/peernet/|appliance/internal/monitor/notifier\\.go|\
          appliance/cmd/|appliance/internal/(loadtest|outbox)/|\
          httpapi/client/|httpapi/admin/(client|listen)\\.go|\
          appliance/test/(acceptance|appliancetest|testenv)/)"
      - linters: [forbidigo]
        text: bypasses the plan
        path: ^sink/dispatch/attempt\.go$

  settings:
    # Top-level directories do not import each other; package appliance wires them together. The
    # allow lists name the exceptions: pure packages, which do no I/O, and the packages under wal
    # that handle files on disk. A pattern matches a prefix of an import path, unless it ends in $.
    # Test files may import anything.
    depguard:
      rules:
        wal:
          list-mode: lax
          files: ["!$test", "!${config-path}/wal/**", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/wal, desc: "only appliance may import other top-level directories"}
          allow:
            - forebay/wal/message
            - forebay/wal/badgerfile
            - forebay/wal/disk
            - forebay/wal/compat
        httpapi:
          list-mode: lax
          files: ["!$test", "!${config-path}/httpapi/**", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/httpapi, desc: "only appliance may import other top-level directories"}
        raftstate:
          list-mode: lax
          files: ["!$test", "!${config-path}/raftstate/**", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/raftstate, desc: "only appliance may import other top-level directories"}
          allow:
            - forebay/raftstate/account
            - forebay/raftstate/endpoint
            - forebay/raftstate/breaker
            - forebay/raftstate/failover
            - forebay/raftstate/fairshare
            - forebay/raftstate/fence
            - forebay/raftstate/heapsize
            - forebay/raftstate/limiter
            - forebay/raftstate/rejection
            - forebay/raftstate/roster
            - forebay/raftstate/secret
            - forebay/raftstate/stop
        sink:
          list-mode: lax
          files: ["!$test", "!${config-path}/sink/**", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/sink, desc: "only appliance may import other top-level directories"}
        web:
          list-mode: lax
          files: ["!$test", "!${config-path}/web/**", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/web, desc: "only appliance may import other top-level directories"}
        appliance:
          list-mode: lax
          files: ["!$test", "!${config-path}/appliance/**"]
          deny:
            - {pkg: forebay/appliance, desc: "appliance is the composition root"}
          allow:
            - forebay/appliance/test/testenv # for test-support packages; see test-code

        ground-floor:
          list-mode: lax
          files: ["!$test", "${config-path}/wal/**"]
          deny:
            - {pkg: forebay/, desc: "everything else builds on wal, so wal imports nothing outside itself"}
          allow:
            - forebay/wal
        shared-types:
          list-mode: lax
          files:
            - "!$test"
            - ${config-path}/raftstate/{breaker,rejection}/*.go
            - ${config-path}/wal/message/*.go
          deny:
            - {pkg: forebay/, desc: "a package of shared types must not import other Forebay packages"}
        pure:
          list-mode: lax
          files:
            - "!$test"
            - ${config-path}/httpapi/problem/*.go
            - ${config-path}/raftstate/{account,endpoint,fairshare,fence,heapsize,limiter,roster,secret,stop,table}/*.go
          deny:
            - {pkg: forebay/, desc: "a pure package may import only the packages of shared types"}
          allow:
            - forebay/raftstate/account
            - forebay/raftstate/heapsize
            - forebay/raftstate/rejection
            - forebay/raftstate/secret
            - forebay/raftstate/table
            - forebay/wal/compat
            - forebay/wal/message
        appliance-components:
          list-mode: lax
          files:
            - "!$test"
            - ${config-path}/appliance/*/**
            - "!${config-path}/appliance/cmd/**"
            - "!${config-path}/appliance/test/{acceptance,appliancetest,testenv}/**"
          deny:
            - {pkg: forebay/appliance, desc: "packages under appliance may share only appliance/config"}
          allow:
            - forebay/appliance/config
        stores-and-channels:
          list-mode: lax
          files: ["!$test", "${config-path}/sink/*/**", "!${config-path}/sink/{anomaly,store/sinktest}/**"]
          deny:
            - {pkg: forebay/sink/, desc: "stores and channels do not import each other"}
          allow:
            - forebay/sink/anomaly
            - forebay/sink/coalesce
            - forebay/sink/dispatch/pace
            - forebay/sink/dispatch/unexplained
            - forebay/sink/outbound
            - forebay/sink/retry
        public-api:
          list-mode: lax
          files: ["!$test", "${config-path}/httpapi/*.go"]
          deny:
            - {pkg: forebay/httpapi/admin, desc: "the public API does not depend on the admin API"}
        client:
          list-mode: lax
          files: ["${config-path}/httpapi/client/*.go"]
          deny:
            - {pkg: forebay/, desc: "applications import the client, so it must not import server code"}
        test-code:
          list-mode: lax
          files:
            - "!$test"
            - "!${config-path}/appliance/test/{acceptance,appliancetest,testenv}/**"
            - "!${config-path}/sink/store/sinktest/**"
            - "!${config-path}/sink/anomaly/anomalytest/**"
          deny:
            - {pkg: forebay/appliance/test/acceptance, desc: "test code must not be linked into the binary"}
            - {pkg: forebay/appliance/test/appliancetest, desc: "test code must not be linked into the binary"}
            - {pkg: forebay/appliance/test/testenv, desc: "test code must not be linked into the binary"}
            - {pkg: forebay/sink/store/sinktest, desc: "test code must not be linked into the binary"}
            - {pkg: forebay/sink/anomaly/anomalytest, desc: "test code must not be linked into the binary"}
            - {pkg: testing, desc: "test code must not be linked into the binary"}

    # The last two rules ensure that every outgoing request passes the same checks: only a channel
    # opens connections, and only the dispatcher calls a channel. Each exception gives its reason.
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^(fmt\.Print(f|ln)?|print|println)$
          msg: write to the logger, or to the command's stdout
        - pattern: ^testing\.\w+\.Skip(f|Now)?$
          msg: synctest.Test hides a skip; call testenv.Require, which detects that
        - pattern: ^rapid\.(Check|MakeCheck)$
          msg: this checks less with -short; call testenv.CheckProperty
        - pattern: ^chromedp\.Navigate$
          msg: this returns before the page is ready; call browsertest.Navigate
        - pattern: ^(http\.(Client|Transport|DefaultClient|DefaultTransport|Get|Head|Post|PostForm)|(net|tls)\.Dial\w*|outbound\.(Dialer|Transport))$
          msg: this opens connections; submit a message instead, and let a channel send it
        - pattern: ^\w+\.Channel\.(Send|Fetch|FetchAttachment|Download)$
          msg: this bypasses the plan and the circuit breakers; submit a message instead

    godoclint:
      default: none
      enable: [require-pkg-doc, single-pkg-doc]

    godox:
      keywords: [TODO, FIXME, XXX]

    lll:
      line-length: 100
      tab-width: 4

    # The extra words ban project jargon in favor of standard terms. A correction must be one word.
    misspell:
      locale: US
      ignore-rules: [adress] # a test sends this typo on purpose
      extra-words:
        - {typo: breather, correction: cooldown}
        - {typo: copier, correction: replicator}
        - {typo: detour, correction: forwarding}
        - {typo: knock, correction: probe}
        - {typo: knocks, correction: probes}
        - {typo: outlet, correction: queue}
        - {typo: outlets, correction: queues}
        - {typo: patrol, correction: watchdog}
        - {typo: revisit, correction: redeliver}
        - {typo: rung, correction: level}
        - {typo: rungs, correction: levels}
        - {typo: shelf, correction: schedule}
        - {typo: shelves, correction: schedules}
        - {typo: spender, correction: leaseholder}
        - {typo: tide, correction: watermark}

    staticcheck:
      # The defaults of the staticcheck command.
      checks: [all, -QF*, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022, -ST1023]
