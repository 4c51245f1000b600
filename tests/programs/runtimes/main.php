<?php
// Uses seeded and secure random numbers, OpenSSL as a shared library, and a child process.
stream_get_contents(STDIN);

mt_srand(7);
usleep(20000);
var_dump(mt_rand(), str_shuffle("forky pig"));
var_dump(count(array_unique(array_map(fn () => random_bytes(8) . openssl_random_pseudo_bytes(8), range(1, 1000)))));

$key = openssl_pkey_new(["private_key_type" => OPENSSL_KEYTYPE_EC, "curve_name" => "prime256v1"]);
openssl_sign("pig", $signature, $key, "sha256");
var_dump(openssl_verify("pig", $signature, openssl_pkey_get_details($key)["key"], "sha256"));

var_dump((int) shell_exec('echo $PPID') === getmypid());
