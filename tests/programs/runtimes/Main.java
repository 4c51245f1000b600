// Uses seeded and secure random numbers, keys, threads and a child process.

import java.security.Signature;

void main() throws Exception {
    System.in.readAllBytes();

    IO.println(new Random(7).ints(4).boxed().toList());
    IO.println(new SecureRandom().longs(1000).parallel().distinct().count());

    var signature = Signature.getInstance("Ed25519");
    signature.initSign(KeyPairGenerator.getInstance("Ed25519").generateKeyPair().getPrivate());
    IO.println(signature.sign().length);

    var child = new ProcessBuilder("sh", "-c", "echo $PPID").start();
    IO.println(Long.parseLong(child.inputReader().readLine()) == ProcessHandle.current().pid());
    IO.println(child.waitFor());
}
