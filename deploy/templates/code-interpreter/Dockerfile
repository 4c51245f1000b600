# The template for E2B's code interpreter clients:
#   fpagent image build -t code-interpreter-v1 --memory 2G deploy/templates/code-interpreter
FROM python:3.13
RUN command -v sudo || (apt-get update && apt-get install -y --no-install-recommends sudo)
RUN useradd -m -s /bin/bash user && echo 'user ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/user
# The server recognizes a fork by this file, which the guest agent fills only if it exists.
RUN touch /etc/machine-id
COPY requirements.txt /opt/interpreter/
RUN python -m pip install --no-cache-dir --disable-pip-version-check -r /opt/interpreter/requirements.txt \
    && python -m bash_kernel.install && deno jupyter --install
COPY interpreter_server.py interpreter_extension.py /opt/interpreter/
WORKDIR /home/user
# The VM ends with process 1, so a shell has that role and restarts the server.
CMD ["bash", "-c", "trap exit TERM; while :; do python /opt/interpreter/interpreter_server.py & wait $!; sleep 1; done"]
READY curl -fs http://127.0.0.1:49999/health
