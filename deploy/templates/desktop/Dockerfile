# Debian's Xfce with Chromium, on the VM's screen. Also the template for E2B's desktop clients:
#   fpagent image build -t desktop --cpus 2 --memory 2G --screen 1280x800 deploy/templates/desktop
ARG BASE=debian:12
FROM $BASE
COPY packages.txt /opt/desktop/
RUN command -v startxfce4 || (apt-get update \
    && DEBIAN_FRONTEND=noninteractive xargs -a /opt/desktop/packages.txt apt-get install -y --no-install-recommends)
RUN useradd -m -s /bin/bash user && echo 'user ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/user \
    && ln -s /usr/share/novnc /opt/noVNC
COPY --chmod=755 bin/ /usr/local/bin/
COPY chromium.sh /etc/chromium.d/desktop
COPY xfwm4.xml /etc/xdg/xfce4/xfconf/xfce-perchannel-xml/
ENV DISPLAY=:0 LANG=C.UTF-8 NO_AT_BRIDGE=1
WORKDIR /home/user
# Forks then find the files of E2B's stream in memory.
RUN websockify --help >/dev/null && x11vnc -version
CMD ["desktop"]
READY desktop-ready
