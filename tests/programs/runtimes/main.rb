# Uses seeded and secure random numbers, OpenSSL as a shared library, and a forked child.
require "openssl"
require "securerandom"

$stdin.read

srand(7)
sleep(0.02)
p rand, (1..8).to_a.shuffle, Random.new(7).bytes(4)
p Array.new(1000) { [SecureRandom.uuid, OpenSSL::Random.random_bytes(16)] }.flatten.uniq.size

key = OpenSSL::PKey::EC.generate("prime256v1")
p key.verify("SHA256", key.sign("SHA256", "pig"), "pig")

parent = Process.pid
p Process.wait2(fork { p Process.ppid == parent, OpenSSL::Random.random_bytes(16).size }).last.exitstatus
