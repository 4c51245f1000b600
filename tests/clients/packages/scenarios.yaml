# What the Python package and the TypeScript package must both do. Each scenario begins with `cluster`, and with `vm`, a new
# fork of the tiny guest.
#
# A step calls a method in TypeScript's spelling, with `args` and `options`. `as` names its result, and `$name` or
# `$name.0.field` refers to one. `$unique` is a name that no object has. The result must contain `gives`. With `throws`,
# the call must fail with that class of error, whose reason and result must contain `gives`.

programs:
  - {call: vm.run, args: [echo out; echo err >&2], gives: {exitCode: 0, stdout: "out\n", stderr: "err\n", error: ""}}
  - {call: vm.run, args: [[printf, "%s|", "a b", "$HOME", "", grüß]], gives: {stdout: "a b|$HOME||grüß|"}}
  - {call: vm.run, args: ["tr a-z A-Z; pwd; echo $WORD"], options: {stdin: "in\n", cwd: /tmp, env: {WORD: "a=b"}},
     gives: {stdout: "IN\n/tmp\na=b\n"}}
  - {call: vm.run, args: [cat], gives: {stdout: ""}}
  - {call: vm.run, args: [echo why >&2; exit 3], throws: CommandError, gives: {result: {exitCode: 3, stderr: "why\n"}}}
  - {call: vm.run, args: [kill -9 $$], options: {check: false}, gives: {exitCode: 137}}
  - {call: vm.run, args: [sleep 900], options: {timeoutMs: 200, check: false}, gives: {exitCode: null, error: timed out}}
  - {call: vm.run, args: [[no-such-program]], throws: CommandError, gives: {result: {exitCode: null}}}

files:
  - {call: vm.write, args: ["/root/a 'b", "grüß"]}
  - {call: vm.read, args: ["/root/a 'b"], gives: grüß}
  - {call: vm.write, args: ["/root/a 'b", ""]}
  - {call: vm.read, args: ["/root/a 'b"], gives: ""}
  - {call: vm.read, args: [/missing], throws: CommandError}
  - {call: vm.write, args: [/missing/file, text], throws: CommandError}

forks:
  - {call: vm.write, args: [/note, warm]}
  - {call: vm.fork, args: [2], options: {ttlMs: 600000, settings: {role: b}, secrets: {token: s3cret}}, as: forks}
  - {call: forks.0.write, args: [/note, changed]}
  - {call: forks.1.run, args: [cat /note; fpguest get token; fpguest get role], gives: {stdout: warms3cretb}}
  - {call: forks.0.delete}
  - {call: forks.0.info, throws: Error, gives: {reason: NOT_FOUND}}
  - {call: forks.1.info, gives: {state: VM_STATE_RUNNING}}

snapshots:
  - {call: vm.write, args: [/note, kept]}
  - {call: vm.snapshot, args: [$unique], options: {message: before}, as: saved}
  - {call: vm.snapshot, args: [$unique], throws: Error, gives: {reason: NAME_TAKEN}}
  - {call: cluster.snapshot, args: [$unique], gives: {id: $saved.id}}
  - {call: vm.run, args: [rm /note]}
  - {call: vm.reset, args: [$saved]}
  - {call: vm.read, args: [/note], gives: kept}
  - {call: saved.map, args: ['cat /note -; test $FP_INDEX != 1', [" one", "", " three"]],
     gives: [{stdout: kept one, exitCode: 0}, {stdout: kept, exitCode: 1}, {stdout: kept three, exitCode: 0}]}
  - {call: saved.map, args: ["true", []], gives: []}

history:
  - {call: vm.setCheckpoints}
  - {call: vm.write, args: [/note, kept]}
  - {call: vm.step, as: good}
  - {call: vm.run, args: [rm /note]}
  - {call: vm.run, args: [touch /other]}
  - {call: vm.bisect, args: [test -e /note], options: {good: $good}, gives: {firstBad: {back: 1, command: rm /note}}}
  - {call: vm.step, args: [1], as: bad}
  - {call: bad.diff, options: {path: /note}, gives: [{change: removed, name: /note}]}
  - {call: vm.undo, args: [2]}
  - {call: vm.read, args: [/note], gives: kept}
  - {call: vm.redo}
  - {call: vm.run, args: [ls /other; test ! -e /note], gives: {stdout: "/other\n"}}

apply:
  - {call: vm.run, args: [mkdir /src; seq 9 >/src/numbers]}
  - {call: vm.fork, args: [2], as: forks}
  - {call: forks.0.run, args: [sed -i s/1/one/ /src/numbers]}
  - {call: forks.1.run, args: [sed -i s/1/uno/ /src/numbers; echo new >/src/added]}
  - {call: forks.0.apply, args: [/src, /src], options: {vm: $vm}, gives: {written: true}}
  - {call: forks.1.apply, args: [/src, /src], options: {vm: $vm}, throws: ConflictError,
     gives: {reason: CONFLICT, result: {conflicts: 1}}}
  - {call: forks.1.apply, args: [/src, /src], options: {vm: $vm, onConflict: ours}}
  - {call: vm.run, args: [head -qn 1 /src/numbers /src/added], gives: {stdout: "one\nnew\n"}}
  - {call: forks.1.apply, args: [/src, $folder], options: {onConflict: theirs},
     gives: {written: true, changes: [{path: added}, {path: numbers}]}}

ports:
  - {call: vm.run, args: [httpd -p 8000]}
  - {call: vm.waitForPort, args: [8000]}
  - {call: vm.expose, args: [8000]}
  - {call: vm.info, gives: {exposed: [8000]}}

creation:
  - {call: cluster.create, args: [$unique, missing], throws: Error, gives: {reason: NOT_FOUND}}
  - {call: cluster.create, args: [Not A Name, tiny], throws: Error, gives: {reason: INVALID_FIELD}}
  - {call: cluster.create, args: [$unique, tiny], options: {memoryMib: 320, checkpoints: true}, as: made}
  - {call: made.info, gives: {memoryBytes: "335544320", checkpoints: {enabled: true}}}
  - {call: cluster.vm, args: [$unique], gives: {id: $made.id}}
